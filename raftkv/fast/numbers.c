/* Parses integers for command handlers. plain_numbers.py documents it. */
#include "database.h"
#include "module.h"

PyObject *parse_decimal(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs, PyObject *named)
{
    long long number;
    if (nargs < 1)
        return PyErr_Format(PyExc_TypeError, "parse_decimal(parser, raw, ...)");
    if (!named && (nargs == 2 || nargs == 3) && PyBytes_CheckExact(args[1]) &&
        number_in(&(Arg){PyBytes_AS_STRING(args[1]), PyBytes_GET_SIZE(args[1])}, &number))
        return PyLong_FromLongLong(number);
    return PyObject_Vectorcall(args[0], args + 1, nargs - 1, named);
}
