#include "journal.h"
#include "containers.h"

static PyObject *restore_function;

static inline int is_list(PyObject *value) { return PyObject_TypeCheck(value, &ListValueType); }

static PyObject *copy_container(PyObject *value) { return is_list(value) ? copy_list((List *)value, 0) : copy_table((Table *)value, 0); }

static void swap_contents(PyObject *one, PyObject *other)
{
    _Static_assert(sizeof(Table) == sizeof(List), "both are swapped alike");
    char held[sizeof(Table) - sizeof(PyObject)];
    memcpy(held, one + 1, sizeof held);
    memcpy(one + 1, other + 1, sizeof held);
    memcpy(other + 1, held, sizeof held);
}

static PyObject *restore(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2))
        return NULL;
    if (!is_container(args[1]) || !PyObject_TypeCheck(args[0], Py_TYPE(args[1])))
        return PyErr_Format(PyExc_TypeError, "expected a container and its copy");
    swap_contents(args[0], args[1]);
    Py_RETURN_NONE;
}

PyObject *container_save(PyObject *value, PyObject *log)
{
    PyObject *copy = copy_container(value), *step = copy ? PyTuple_Pack(3, restore_function, value, copy) : NULL;
    int failed = !step || PyList_Append(log, step);
    Py_XDECREF(copy);
    Py_XDECREF(step);
    return failed ? NULL : Py_NewRef(Py_False);
}

PyObject *container_stop_logging(PyObject *Py_UNUSED(value), PyObject *Py_UNUSED(none)) { Py_RETURN_NONE; }

int journal_init(void)
{
    static PyMethodDef definition = METHOD("restore", restore, METH_FASTCALL);
    return (restore_function = PyCFunction_New(&definition, NULL)) != NULL;
}
