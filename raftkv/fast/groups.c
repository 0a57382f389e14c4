#include "groups.h"
#include "module.h"

enum { INNER_PIPELINE = 128 }; /* plus the RESP version */

static inline unsigned long long big_endian(const uint8_t *at, int size)
{
    unsigned long long number = 0;
    for (int i = 0; i < size; i++)
        number = number << 8 | at[i];
    return number;
}

/* Return the group at offset *at and advance *at, if it is valid and has no head, is a transaction without watches, or is
 * a session's command or pipeline. NULL for any other, or with an exception. */
static PyObject *decode_group(PyObject *entry, const Py_buffer *data, Py_ssize_t *at, PyTypeObject *type, PyObject *new_run)
{
    const uint8_t *head = (const uint8_t *)data->buf + *at, *body;
    Py_ssize_t start = *at + GROUP_HEAD_BYTES, skipped = 0;
    unsigned long long commands, size;
    int kind, proto = 0;
    PyObject *run = NULL;
    if (start > data->len)
        return NULL;
    body = head + GROUP_HEAD_BYTES;
    commands = big_endian(head + 2, 4);
    size = big_endian(head + 6, 4);
    if (size > (unsigned long long)(data->len - start) || commands * COMMAND_BYTES_MIN > size)
        return NULL;
    kind = head[0];
    if (kind == GROUP_RUN && size >= RUN_HEAD_BYTES) {
        int inner = body[RUN_HEAD_BYTES - 1];
        if (inner == INNER_PIPELINE + 2 || inner == INNER_PIPELINE + 3)
            proto = inner - INNER_PIPELINE;
        else if (inner != GROUP_PLAIN)
            return NULL;
        kind = GROUP_PLAIN;
        run = PyObject_CallFunction(new_run, "y#KK", body, (Py_ssize_t)SESSION_ID_BYTES,
                                    big_endian(body + SESSION_ID_BYTES, 8), big_endian(body + SESSION_ID_BYTES + 8, 8));
        if (!run)
            return NULL;
        skipped = RUN_HEAD_BYTES;
    } else if (kind == GROUP_TXN && size >= WATCH_COUNT_BYTES && !big_endian(body, WATCH_COUNT_BYTES))
        skipped = WATCH_COUNT_BYTES;
    else if (kind != GROUP_PLAIN && kind != GROUP_WATCH && kind != GROUP_WAITING && kind != GROUP_ORDER)
        return NULL;
    *at = start + (Py_ssize_t)size;
    return fill_tuple(type->tp_alloc(type, GROUP_FIELDS), GROUP_FIELDS, (PyObject *[GROUP_FIELDS]){
        [FIELD_KIND] = PyLong_FromLong(kind),
        [FIELD_DATABASE] = PyLong_FromLong(head[1]),
        [FIELD_COMMANDS] = PyLong_FromUnsignedLongLong(commands),
        [FIELD_DATA] = PySequence_GetSlice(entry, start + skipped, *at),
        [FIELD_WATCHES] = PyTuple_New(0),
        [FIELD_RUN] = run ? run : Py_NewRef(Py_None),
        [FIELD_NUMBERS] = proto ? Py_BuildValue("(i)", proto) : PyTuple_New(0),
    });
}

PyObject *read_groups(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at = nargs == 4 ? PyLong_AsSsize_t(args[1]) : -1;
    PyObject *groups, *group;
    if (at < 0 || !PyType_Check(args[2]) || !PyType_IsSubtype((PyTypeObject *)args[2], &PyTuple_Type)) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "read_groups(entry, at, group_type, new_run)");
        return NULL;
    }
    if (PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    groups = PyList_New(0);
    while (groups && at < data.len && (group = decode_group(args[0], &data, &at, (PyTypeObject *)args[2], args[3]))) {
        if (PyList_Append(groups, group))
            Py_CLEAR(groups);
        Py_DECREF(group);
    }
    PyBuffer_Release(&data);
    if (PyErr_Occurred())
        Py_CLEAR(groups);
    return groups ? pair_or_null(groups, PyLong_FromSsize_t(at)) : NULL;
}
