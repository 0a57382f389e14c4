/* Splits pipelines by shard and merges their replies, without parsing either; plain_proxy.py defines the results. */
#include "database.h"
#include "module.h"
#include "prefixes.h"
#include "replies.h"

enum { SLOT_COUNT = 16384, ROUTED_NAME_BYTES_MAX = 32 };

typedef struct {
    const char *at;
    Py_ssize_t size;
    int part;
} Routed;

typedef struct {
    Py_ssize_t size, count;
    char *to;
    uint16_t shard;
} Part;

/* Return the table's position for a command name in any case, or 0. The caller must check for an exception. */
static long key_position(PyObject *table, const Arg *name)
{
    char upper[ROUTED_NAME_BYTES_MAX];
    PyObject *key, *found;
    for (Py_ssize_t i = 0; i < name->size; i++)
        upper[i] = name->at[i] >= 'a' && name->at[i] <= 'z' ? (char)(name->at[i] - 0x20) : name->at[i];
    if (!(key = PyBytes_FromStringAndSize(upper, name->size)))
        return 0;
    found = PyDict_GetItemWithError(table, key);
    Py_DECREF(key);
    return found && PyLong_CheckExact(found) ? PyLong_AsLong(found) : 0;
}

/* Return the number that a word of at most nine digits spells without a leading zero, or else 0. */
static long key_count(const Arg *word)
{
    long count = 0;
    for (Py_ssize_t i = 0; i < word->size; i++) {
        if (word->size > 9 || word->at[0] == '0' || word->at[i] < '0' || word->at[i] > '9')
            return 0;
        count = 10 * count + (word->at[i] - '0');
    }
    return count;
}

/* Consume a command, and return the slot of all its keys or -1. `name` and `position` cache the last lookup. */
static int read_routed(const char **at, const char *end, PyObject *table, PyObject *placed, Arg *name, long *position)
{
    Py_ssize_t words = read_number(at, end, '*', end - *at), next, step, last;
    Arg word;
    int slot = -1;
    if (words < 1 || !read_arg(at, end, ROUTED_NAME_BYTES_MAX, &word))
        return -1;
    if (word.size != name->size || memcmp(word.at, name->at, word.size)) {
        *name = word;
        *position = key_position(table, name);
        if (PyErr_Occurred())
            return -1;
    }
    next = *position > 0 ? *position & 0xff : 0;
    step = *position > 0 ? *position >> 8 & 0xff : 1;
    last = *position > 0 && *position >> 16 ? *position >> 16 : words;
    for (Py_ssize_t i = 1; i < words; i++) {
        if (!read_arg(at, end, end - *at, &word))
            return -1;
        if (-i == *position) {
            next = i + 1;
            last = i + key_count(&word);
        } else if (i == next && i <= last) {
            int own = placed_slot(&word, slot_of(&word), placed);
            if (slot >= 0 && own != slot)
                return -1;
            slot = own;
            next += step;
        }
    }
    return slot;
}

static PyObject *build_parts(const Routed *commands, Py_ssize_t count, Part *parts, int used)
{
    PyObject *order = PyBytes_FromStringAndSize(NULL, count * (Py_ssize_t)sizeof(uint16_t));
    PyObject *list = order ? PyList_New(0) : NULL, *result = NULL;
    for (int i = 0; list && i < used; i++) {
        PyObject *data = PyBytes_FromStringAndSize(NULL, parts[i].size);
        PyObject *row = data ? Py_BuildValue("(iOn)", parts[i].shard, data, parts[i].count) : NULL;
        if (!row || PyList_Append(list, row))
            Py_CLEAR(list);
        else
            parts[i].to = PyBytes_AS_STRING(data);
        Py_XDECREF(row);
        Py_XDECREF(data);
    }
    for (Py_ssize_t i = 0; list && i < count; i++) {
        uint16_t part = (uint16_t)commands[i].part;
        memcpy(PyBytes_AS_STRING(order) + i * sizeof part, &part, sizeof part);
        memcpy(parts[part].to, commands[i].at, commands[i].size);
        parts[part].to += commands[i].size;
    }
    if (list)
        result = PyTuple_Pack(2, order, list);
    Py_XDECREF(order);
    Py_XDECREF(list);
    return result;
}

PyObject *split_by_shard(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data, owners;
    Py_ssize_t count, done = 0;
    PyObject *table, *placed = NULL, *result = NULL;
    Routed *commands = NULL;
    Part *parts = NULL;
    Arg name = {NULL, -1};
    long position = 0;
    const char *p, *end;
    int used = 0;
    if (!PyArg_ParseTuple(args, "y*ny*O!|O", &data, &count, &owners, &PyDict_Type, &table, &placed))
        return NULL;
    p = data.buf;
    end = p + data.len;
    if (owners.len != SLOT_COUNT * (Py_ssize_t)sizeof(uint16_t))
        PyErr_SetString(PyExc_ValueError, "owners must hold 16384 numbers of 16 bits");
    else if (placed && !are_placed_prefixes(placed))
        PyErr_SetString(PyExc_TypeError, "placed must be a tuple of (prefix, slot)");
    else if (count > 0 && count <= data.len &&
             (!(commands = PyMem_New(Routed, count)) || !(parts = PyMem_New(Part, Py_MIN(count, SLOT_COUNT)))))
        PyErr_NoMemory();
    for (; parts && done < count; done++) {
        const char *start = p;
        int slot = read_routed(&p, end, table, placed, &name, &position), part = 0;
        uint16_t shard;
        if (slot < 0)
            break;
        memcpy(&shard, (const char *)owners.buf + slot * sizeof shard, sizeof shard);
        while (part < used && parts[part].shard != shard)
            part++;
        if (part == used)
            parts[used++] = (Part){.shard = shard};
        parts[part].size += p - start;
        parts[part].count++;
        commands[done] = (Routed){start, p - start, part};
    }
    if (parts && done == count && p == end)
        result = build_parts(commands, count, parts, used);
    PyMem_Free(commands);
    PyMem_Free(parts);
    PyBuffer_Release(&data);
    PyBuffer_Release(&owners);
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

PyObject *describe_commands(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data;
    Py_ssize_t count, done = 0;
    PyObject *table, *placed = NULL, *slots = NULL, *names = NULL, *result = NULL;
    Arg name = {NULL, -1};
    long position = 0;
    const char *p, *end;
    if (!PyArg_ParseTuple(args, "y*nO!|O", &data, &count, &PyDict_Type, &table, &placed))
        return NULL;
    p = data.buf;
    end = p + data.len;
    if (placed && !are_placed_prefixes(placed))
        PyErr_SetString(PyExc_TypeError, "placed must be a tuple of (prefix, slot)");
    else if (count > 0 && count <= data.len && (slots = PyBytes_FromStringAndSize(NULL, 2 * count)))
        names = PySet_New(NULL);
    for (; names && done < count; done++) {
        const char *previous = name.at;
        int slot = read_routed(&p, end, table, placed, &name, &position);
        if (slot < 0)
            break;
        if (name.at != previous) {
            PyObject *word = PyBytes_FromStringAndSize(name.at, name.size);
            int failed = !word || PySet_Add(names, word);
            Py_XDECREF(word);
            if (failed)
                break;
        }
        PyBytes_AS_STRING(slots)[2 * done] = (char)(slot & 0xff);
        PyBytes_AS_STRING(slots)[2 * done + 1] = (char)(slot >> 8);
    }
    if (names && done == count && p == end)
        result = PyTuple_Pack(2, slots, names);
    Py_XDECREF(slots);
    Py_XDECREF(names);
    PyBuffer_Release(&data);
    return result || PyErr_Occurred() ? result : Py_NewRef(Py_None);
}

PyObject *merge_replies(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer order;
    PyObject *list, *merged = NULL;
    Py_ssize_t used, size = 0, written = 0;
    Arg *rest;
    int valid;
    if (!PyArg_ParseTuple(args, "y*O!", &order, &PyList_Type, &list))
        return NULL;
    used = PyList_GET_SIZE(list);
    valid = (rest = PyMem_New(Arg, used + 1)) != NULL;
    if (!valid)
        PyErr_NoMemory();
    for (Py_ssize_t i = 0; valid && i < used; i++) {
        PyObject *replies = PyList_GET_ITEM(list, i);
        if ((valid = PyBytes_Check(replies))) {
            rest[i] = (Arg){PyBytes_AS_STRING(replies), PyBytes_GET_SIZE(replies)};
            size += rest[i].size;
        }
    }
    valid = valid && (merged = PyBytes_FromStringAndSize(NULL, size));
    for (Py_ssize_t i = 0; valid && i < order.len / (Py_ssize_t)sizeof(uint16_t); i++) {
        uint16_t part;
        const char *start;
        memcpy(&part, (const char *)order.buf + i * sizeof part, sizeof part);
        start = part < used ? rest[part].at : NULL;
        if ((valid = start && skip_replies(&rest[part].at, start + rest[part].size, 1))) {
            Py_ssize_t taken = rest[part].at - start;
            memcpy(PyBytes_AS_STRING(merged) + written, start, taken);
            written += taken;
            rest[part].size -= taken;
        }
    }
    if (!valid || written < size)
        Py_CLEAR(merged);
    PyMem_Free(rest);
    PyBuffer_Release(&order);
    return merged || PyErr_Occurred() ? merged : Py_NewRef(Py_None);
}

PyObject *advance_replies(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer data;
    Py_ssize_t offset;
    long long missing;
    const char *p, *end;
    if (!PyArg_ParseTuple(args, "y*nL", &data, &offset, &missing))
        return NULL;
    end = (const char *)data.buf + data.len;
    p = (const char *)data.buf + Py_MAX(0, Py_MIN(offset, data.len));
    while (missing > 0 && missing < LLONG_MAX / 2) {
        const char *next = p;
        Arg text;
        long long size = -1;
        char mark = read_line(&next, end, &text);
        int is_string = mark == '$' || mark == '=' || mark == '!';
        int is_aggregate = mark == '*' || mark == '~' || mark == '>' || mark == '%';
        if (!mark || ((is_string || is_aggregate) && (!number_in(&text, &size) || size > INT32_MAX)))
            break;
        if (is_string && size >= 0) {
            if (size > end - next - 2)
                break;
            next += size + 2;
        } else if (size > 0)
            missing += mark == '%' ? 2 * size : size;
        missing--;
        p = next;
    }
    offset = p - (const char *)data.buf;
    PyBuffer_Release(&data);
    return Py_BuildValue("(nL)", offset, missing);
}
