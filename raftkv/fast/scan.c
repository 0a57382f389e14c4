#include "scan.h"
#include "commands.h"
#include "groups.h"
#include "module.h"
#include "permits.h"

enum {
    OTHER_NAME_BYTES_MAX = 32,
    SESSION_WORDS = 5,       /* RAFT.SESSION RUN id sequence acknowledged */
};

static inline void summary_init(Summary *summary)
{
    summary->count = summary->distinct = summary->needs_rights = 0;
    summary->kind = READ;
    summary->last = NULL;
}

static inline int summary_add(Summary *summary, PyObject *name, int writes)
{
    int place = 0;
    while (place < summary->distinct && summary->names[place] != name)
        place++;
    if (place == DISTINCT_MAX)
        return 0;
    if (place == summary->distinct) {
        summary->names[summary->distinct++] = name;
        summary->times[place] = 0;
    }
    summary->times[place]++;
    summary->count++;
    summary->last = name;
    if (writes)
        summary->kind = WRITE;
    return 1;
}

int add_count(PyObject *counts, PyObject *name, Py_ssize_t times)
{
    PyObject *before = PyDict_GetItemWithError(counts, name);
    PyObject *after = PyLong_FromSsize_t(times + (before ? PyLong_AsSsize_t(before) : 0));
    int added = after && !PyDict_SetItem(counts, name, after);
    Py_XDECREF(after);
    return added;
}

int summary_tally(const Summary *summary, PyObject *counts)
{
    for (int i = 0; i < summary->distinct; i++)
        if (!add_count(counts, summary->names[i], summary->times[i]))
            return 0;
    return 1;
}

static inline int skip_args(const char **at, const char *end, Py_ssize_t arg_bytes_max, Py_ssize_t count)
{
    Arg word;
    for (; count > 0; count--)
        if (!read_arg(at, end, arg_bytes_max, &word))
            return 0;
    return 1;
}

/* Consume a command that only the Python handlers execute, if the table lists it, its arity is valid, it is
 * permitted and it cannot block. */
static int scan_other(const char **at, const char *end, const Rules *rules, Summary *summary)
{
    const char *p = *at;
    Py_ssize_t count = read_number(&p, end, '*', end - p), arity;
    PyObject *name, *row;
    Grant grant;
    Arg word;
    int may_block;
    if (!rules->table || !PyDict_CheckExact(rules->table) || count < 1 ||
        !read_arg(&p, end, Py_MIN(rules->arg_bytes_max, OTHER_NAME_BYTES_MAX), &word) || !(name = bytes_of(&word)))
        return 0;
    row = PyDict_GetItemWithError(rules->table, name);
    Py_DECREF(name);
    if (!row || !PyTuple_CheckExact(row) || PyTuple_GET_SIZE(row) != 3 || !PyBytes_CheckExact(PyTuple_GET_ITEM(row, 0)) ||
        !PyLong_CheckExact(PyTuple_GET_ITEM(row, 2)))
        return 0;
    arity = PyLong_AsSsize_t(PyTuple_GET_ITEM(row, 2));
    if (PyErr_Occurred() || (arity >= 0 ? count != arity : count + arity < 0) ||
        !find_grant(rules->permit, PyTuple_GET_ITEM(row, 0), &grant))
        return 0;
    may_block = !strncmp(PyBytes_AS_STRING(PyTuple_GET_ITEM(row, 0)), "XREAD", 5);
    for (Py_ssize_t position = 1; position < count; position++)
        if (!read_arg(&p, end, rules->arg_bytes_max, &word) || !grants(&grant, position, count, &word) ||
            (may_block && arg_equals(&word, "BLOCK")))
            return 0;
    if (!summary_add(summary, PyTuple_GET_ITEM(row, 0), PyTuple_GET_ITEM(row, 1) == Py_True))
        return 0;
    summary->needs_rights |= grant.step == SCRIPT_KEYS;
    *at = p;
    return 1;
}

inline void scan_commands(const char **at, const char *end, const Rules *rules, Summary *summary)
{
    summary_init(summary);
    while (*at < end) {
        Arg argv[ARGS_MAX];
        int given;
        const char *p = *at;
        const Command *command = read_command(&p, end, rules->arg_bytes_max, argv, &given);
        if (command ? !permits(rules->permit, command_names[command - COMMANDS], argv, given) ||
                          !summary_add(summary, command_names[command - COMMANDS], command->writes)
                    : !scan_other(&p, end, rules, summary))
            return;
        *at = p;
    }
}

/* Read the arguments (data, word_bytes_max, permit=None, table=None). The caller must release `data`. */
static int scan_arguments(PyObject *const *args, Py_ssize_t nargs, Py_buffer *data, Rules *rules)
{
    if (nargs < 2 || nargs > 4) {
        PyErr_SetString(PyExc_TypeError, "the arguments are (data, word_bytes_max, permit=None, table=None)");
        return 0;
    }
    rules->arg_bytes_max = PyLong_AsSsize_t(args[1]);
    rules->permit = nargs > 2 ? args[2] : NULL;
    rules->table = nargs > 3 ? args[3] : NULL;
    return !PyErr_Occurred() && !PyObject_GetBuffer(args[0], data, PyBUF_SIMPLE);
}

/* ---------------------------------------------------------------- pipelines */
/* Consume a PING at *at, in array or inline form. Return whether there was one. */
static inline int read_ping(const char **at, const char *end)
{
    static const char ARRAY[] = "*1\r\n$4\r\nPING\r\n", *LINE = ARRAY + 8;
    const char *ping = **at == '*' ? ARRAY : LINE;
    Py_ssize_t size = (Py_ssize_t)strlen(ping);
    if (end - *at < size || memcmp(*at, ping, size))
        return 0;
    *at += size;
    return 1;
}

PyObject *scan(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Rules rules;
    Summary summary;
    const char *p, *end;
    PyObject *counts;
    if (!scan_arguments(args, nargs, &data, &rules))
        return NULL;
    p = data.buf;
    end = p + data.len;
    summary_init(&summary);
    while (p < end && read_ping(&p, end))
        summary_add(&summary, name_ping, 0);
    if (!summary.count)
        scan_commands(&p, end, &rules, &summary);
    else if (permits(rules.permit, name_ping, NULL, 0))
        summary.kind = LOCAL;
    else
        summary.count = 0;
    PyBuffer_Release(&data);
    if (PyErr_Occurred())
        return NULL;
    if (!summary.count || p < end)
        Py_RETURN_NONE;
    counts = PyDict_New();
    if (counts && !summary_tally(&summary, counts))
        Py_CLEAR(counts);
    return counts ? Py_BuildValue("(niNO)", summary.count, summary.kind, counts, summary.last) : NULL;
}

/* ---------------------------------------------------------------- transactions and session requests */
typedef struct {
    char id[SESSION_ID_BYTES];
    long long sequence, acknowledged;
    Py_ssize_t words; /* of the wrapped command */
} SessionHead;

/* Consume the next argument if it is the word `upper`, in any case. */
static inline int read_word(const char **at, const char *end, const char *upper)
{
    const char *p = *at;
    Arg word;
    Py_ssize_t size = (Py_ssize_t)strlen(upper);
    if (!read_arg(&p, end, size, &word) || word.size != size)
        return 0;
    for (Py_ssize_t i = 0; i < size; i++)
        if ((word.at[i] >= 'a' && word.at[i] <= 'z' ? word.at[i] - 0x20 : word.at[i]) != upper[i])
            return 0;
    *at = p;
    return 1;
}

inline int read_bare(const char **at, const char *end, const char *upper)
{
    const char *p = *at;
    if (read_number(&p, end, '*', 1) != 1 || !read_word(&p, end, upper))
        return 0;
    *at = p;
    return 1;
}

static inline int hex_value(char digit)
{
    return digit >= '0' && digit <= '9' ? digit - '0' : digit >= 'a' && digit <= 'f' ? digit - 'a' + 10 : -1;
}

/* Consume the words of a valid RAFT.SESSION RUN up to the command that it wraps. The id may carry a signature. */
static int read_session_head(const char **at, const char *end, Py_ssize_t arg_bytes_max, SessionHead *head)
{
    const char *p = *at;
    Arg id, sequence, acknowledged;
    head->words = read_number(&p, end, '*', end - p) - SESSION_WORDS;
    if (head->words < 1 || !read_word(&p, end, "RAFT.SESSION") || !read_word(&p, end, "RUN") ||
        !read_arg(&p, end, arg_bytes_max, &id) || (id.size != 2 * SESSION_ID_BYTES && id.size != 4 * SESSION_ID_BYTES) ||
        !read_arg(&p, end, arg_bytes_max, &sequence) || !number_in(&sequence, &head->sequence) ||
        !read_arg(&p, end, arg_bytes_max, &acknowledged) || !number_in(&acknowledged, &head->acknowledged) ||
        head->acknowledged < 0 || head->acknowledged >= head->sequence)
        return 0;
    for (Py_ssize_t i = 0; i < id.size; i += 2) {
        int high = hex_value(id.at[i]), low = hex_value(id.at[i + 1]);
        if (high < 0 || low < 0)
            return 0;
        if (i < 2 * SESSION_ID_BYTES)
            head->id[i / 2] = (char)(high << 4 | low);
    }
    *at = p;
    return 1;
}

/* Consume MULTI, data commands, and an EXEC that may be a session request. Return the data commands, or NULL. */
static PyObject *read_transaction(const char **at, const char *end, const Rules *rules, Summary *summary, SessionHead *head)
{
    const char *first = *at, *last;
    scan_commands(at, end, rules, summary);
    last = *at;
    if (!summary->count || PyErr_Occurred())
        return NULL;
    if (read_bare(at, end, "EXEC") ? summary->kind != WRITE
                                   : !read_session_head(at, end, rules->arg_bytes_max, head) || head->words != 1 ||
                                         !read_word(at, end, "EXEC"))
        return NULL;
    return PyBytes_FromStringAndSize(first, last - first);
}

/* Consume a session request that wraps a data command. Return that command, or NULL. */
static PyObject *read_session_request(const char **at, const char *end, const Rules *rules, Summary *summary, SessionHead *head)
{
    char line[LINE_MAX_BYTES];
    const char *words, *p, *stop;
    PyObject *command;
    int size;
    if (!read_session_head(at, end, rules->arg_bytes_max, head))
        return NULL;
    words = *at;
    if (!skip_args(at, end, rules->arg_bytes_max, head->words))
        return NULL;
    size = write_number(line, '*', head->words);
    command = PyBytes_FromStringAndSize(NULL, size + (*at - words));
    if (!command)
        return NULL;
    memcpy(PyBytes_AS_STRING(command), line, size);
    memcpy(PyBytes_AS_STRING(command) + size, words, *at - words);
    p = PyBytes_AS_STRING(command);
    stop = p + PyBytes_GET_SIZE(command);
    scan_commands(&p, stop, rules, summary);
    if (p < stop)
        Py_CLEAR(command);
    return command;
}

PyObject *read_group(const char **at, const char *end, const Rules *rules, Summary *summary)
{
    const char *start = *at;
    SessionHead head = {.sequence = 0};
    int is_transaction = read_bare(at, end, "MULTI");
    PyObject *raw = (is_transaction ? read_transaction : read_session_request)(at, end, rules, summary, &head);
    PyObject *name, *session, *found = NULL;
    if (!raw)
        return NULL;
    name = Py_NewRef(is_transaction ? Py_None : summary->last);
    session = head.sequence ? Py_BuildValue("(y#LL)", head.id, (Py_ssize_t)SESSION_ID_BYTES, head.sequence, head.acknowledged)
                            : Py_NewRef(Py_None);
    if (session)
        found = Py_BuildValue("(y#OnOO)", start, (Py_ssize_t)(*at - start), raw, summary->count, name, session);
    Py_XDECREF(session);
    Py_DECREF(name);
    Py_DECREF(raw);
    return found;
}

PyObject *scan_groups(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Rules rules;
    const char *p, *end;
    PyObject *groups;
    if (!scan_arguments(args, nargs, &data, &rules))
        return NULL;
    p = data.buf;
    end = p + data.len;
    groups = p < end ? PyList_New(0) : NULL;
    while (groups && p < end) {
        Summary summary;
        PyObject *group = read_group(&p, end, &rules, &summary);
        if (!group || PyList_Append(groups, group))
            Py_CLEAR(groups);
        Py_XDECREF(group);
    }
    PyBuffer_Release(&data);
    return groups || PyErr_Occurred() ? groups : Py_NewRef(Py_None);
}
