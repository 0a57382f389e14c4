/* Splits bytes into commands; plain.py defines the result. */
#include "database.h"
#include "module.h"

static inline int read_size(PyObject *given, Py_ssize_t *size)
{
    *size = PyNumber_AsSsize_t(given, PyExc_OverflowError);
    return *size != -1 || !PyErr_Occurred();
}

/* Return how many of a command's first words the next one may share: the name, and the digest of EVALSHA. No key may be
 * shared, because the ledger tells the accesses of two commands apart by the identity of their keys. */
static inline Py_ssize_t shared_words(PyObject *command)
{
    PyObject *name = PyList_GET_SIZE(command) > 1 ? PyList_GET_ITEM(command, 0) : NULL;
    return !name ? PyList_GET_SIZE(command) : PyOS_stricmp(PyBytes_AS_STRING(name), "EVALSHA") ? 1 : 2;
}

/* Return a command's word at `index`. A pipeline tends to repeat its first words, and the object in the previous command
 * needs no allocation and no second hash. `previous` may be NULL. */
static inline PyObject *word_at(const Arg *word, PyObject *previous, Py_ssize_t index)
{
    PyObject *known = previous && index < 2 && index < shared_words(previous) ? PyList_GET_ITEM(previous, index) : NULL;
    if (known && PyBytes_GET_SIZE(known) == word->size && !memcmp(PyBytes_AS_STRING(known), word->at, (size_t)word->size))
        return Py_NewRef(known);
    return bytes_of(word);
}

static PyObject *read_list(const char **at, const char *end, Py_ssize_t argc_max, Py_ssize_t arg_bytes_max, PyObject *previous)
{
    const char *p = *at;
    Py_ssize_t count = read_number(&p, end, '*', argc_max);
    PyObject *command;
    /* The shortest argument takes six bytes, so never allocate a list longer than the input could fill. */
    if (count < 1 || count > (end - p) / 6)
        return NULL;
    command = PyList_New(count);
    for (Py_ssize_t i = 0; command && i < count; i++) {
        Arg word;
        PyObject *created = read_arg(&p, end, arg_bytes_max, &word) ? word_at(&word, previous, i) : NULL;
        if (!created)
            Py_CLEAR(command);
        else
            PyList_SET_ITEM(command, i, created);
    }
    if (command)
        *at = p;
    return command;
}

PyObject *parse(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at, most, argc_max, arg_bytes_max;
    const char *p, *end;
    PyObject *commands, *command = NULL;
    if (!has_arguments(nargs, 5, 5) || !read_size(args[1], &at) || !read_size(args[2], &most) ||
        !read_size(args[3], &argc_max) || !read_size(args[4], &arg_bytes_max) ||
        PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    at = Py_MAX(0, Py_MIN(at, data.len));
    p = (const char *)data.buf + at;
    end = (const char *)data.buf + data.len;
    commands = PyList_New(0);
    while (commands && p < end && PyList_GET_SIZE(commands) < most) {
        command = read_list(&p, end, argc_max, arg_bytes_max, command); /* `commands` keeps the last one alive */
        if (!command || PyList_Append(commands, command))
            most = 0;
        Py_XDECREF(command);
    }
    at = commands ? p - (const char *)data.buf : 0;
    PyBuffer_Release(&data);
    if (PyErr_Occurred())
        Py_CLEAR(commands);
    return commands ? pair_or_null(commands, PyLong_FromSsize_t(at)) : NULL;
}
