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

/* Return the group at offset *at and advance *at, if it is valid and has no head, or is a session's command or pipeline.
 * NULL for any other, or with an exception. */
static PyObject *decode_group(PyObject *entry, const Py_buffer *data, Py_ssize_t *at, PyObject *new_group, PyObject *new_run)
{
    const uint8_t *head = (const uint8_t *)data->buf + *at, *body;
    Py_ssize_t start = *at + GROUP_HEAD_BYTES;
    unsigned long long commands, size;
    int kind, proto = 0;
    PyObject *run, *slice, *fields = NULL, *group;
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
    } else if (kind == GROUP_PLAIN || kind == GROUP_WATCH || kind == GROUP_WAITING || kind == GROUP_ORDER)
        run = Py_NewRef(Py_None);
    else
        return NULL;
    *at = start + (Py_ssize_t)size;
    slice = run ? PySequence_GetSlice(entry, head[0] == GROUP_RUN ? start + RUN_HEAD_BYTES : start, *at) : NULL;
    if (slice)
        fields = Py_BuildValue(proto ? "(iiKO()O(i))" : "(iiKO()O())", kind, head[1], commands, slice, run, proto);
    group = fields ? PyObject_CallOneArg(new_group, fields) : NULL;
    Py_XDECREF(fields);
    Py_XDECREF(slice);
    Py_XDECREF(run);
    return group;
}

PyObject *read_groups(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Py_buffer data;
    Py_ssize_t at = nargs == 4 ? PyLong_AsSsize_t(args[1]) : -1;
    PyObject *groups, *group;
    if (at < 0) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "read_groups(entry, at, new_group, new_run)");
        return NULL;
    }
    if (PyObject_GetBuffer(args[0], &data, PyBUF_SIMPLE))
        return NULL;
    groups = PyList_New(0);
    while (groups && at < data.len && (group = decode_group(args[0], &data, &at, args[2], args[3]))) {
        if (PyList_Append(groups, group))
            Py_CLEAR(groups);
        Py_DECREF(group);
    }
    PyBuffer_Release(&data);
    if (PyErr_Occurred())
        Py_CLEAR(groups);
    return groups ? Py_BuildValue("(Nn)", groups, at) : NULL;
}
