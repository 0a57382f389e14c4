#include "iteration.h"

static PyObject *empty_function;

int pause_loop(void)
{
    PyObject *none = PyObject_CallNoArgs(empty_function);
    Py_XDECREF(none);
    return none != NULL;
}

/* ---------------------------------------------------------------- arguments */
inline int read_element(PyObject *given, Element *element)
{
    if (!PyBytes_CheckExact(given)) {
        PyErr_Format(PyExc_TypeError, "a container holds bytes, not %s", Py_TYPE(given)->tp_name);
        return 0;
    }
    *element = element_of_bytes(given);
    return 1;
}

inline int check_index(Py_ssize_t index, size_t count)
{
    if (index >= 0 && (size_t)index < count)
        return 1;
    if (!PyErr_Occurred())
        PyErr_SetString(PyExc_IndexError, "index out of range");
    return 0;
}

int read_span(PyObject *const *args, Py_ssize_t nargs, Py_ssize_t count, Py_ssize_t *start, Py_ssize_t *stop)
{
    if (!has_arguments(nargs, 2, 2) || ((*start = PyLong_AsSsize_t(args[0])) == -1 && PyErr_Occurred()) ||
        ((*stop = PyLong_AsSsize_t(args[1])) == -1 && PyErr_Occurred()))
        return 0;
    if (*start >= *stop)
        *start = *stop = 0;
    return !*stop || (check_index(*start, count) && check_index(*stop - 1, count));
}

Py_ssize_t add_all(PyObject *self, PyObject *items, int (*add)(PyObject *self, PyObject *item))
{
    PyObject *walk = PyObject_GetIter(items), *item;
    Py_ssize_t total = 0;
    for (size_t seen = 1; walk && (item = PyIter_Next(walk)); seen++) {
        int added = add(self, item);
        Py_DECREF(item);
        if (added < 0 || (seen % PAUSE_EVERY == 0 && !pause_loop()))
            break;
        total += added;
    }
    Py_XDECREF(walk);
    return PyErr_Occurred() ? -1 : total;
}

/* ---------------------------------------------------------------- iterators */
/* Fetches a span in batches that double in size, so that stopping early wastes little. */
typedef struct {
    PyObject_HEAD
    Span rest;
    uint32_t count;
    PyObject *batch;
    Py_ssize_t taken, next_size;
} Iterator;

static PyObject *fetch_batch(const Span *span, Py_ssize_t start, Py_ssize_t stop)
{
    PyObject *batch = span->fetch(span->owner, start, stop, span->what);
    if (batch && span->backwards && PyList_Reverse(batch))
        Py_CLEAR(batch);
    return batch;
}

static int refill(Iterator *self)
{
    Span *rest = &self->rest;
    Py_ssize_t size = Py_MIN(self->next_size, rest->stop - rest->start), start = rest->backwards ? rest->stop - size : rest->start;
    PyObject *batch;
    if (!size || (self->next_size >= PAUSE_EVERY && !pause_loop()))
        return 0;
    if (*rest->count != self->count) {
        PyErr_SetString(PyExc_RuntimeError, "a container changed size during iteration");
        return 0;
    }
    if (!(batch = fetch_batch(rest, start, start + size)))
        return 0;
    Py_XSETREF(self->batch, batch);
    self->taken = 0;
    if (rest->backwards)
        rest->stop = start;
    else
        rest->start = start + size;
    /* Finding a batch in a list takes time in proportion to its length, so the number of batches is bounded. It is high,
     * because a short element takes ten times its size as an object. */
    self->next_size = Py_MIN(2 * self->next_size, Py_MAX(PAUSE_EVERY, (Py_ssize_t)self->count / 512));
    return 1;
}

static PyObject *Iterator_next(Iterator *self)
{
    if ((!self->batch || self->taken == PyList_GET_SIZE(self->batch)) && !refill(self))
        return NULL;
    return Py_NewRef(PyList_GET_ITEM(self->batch, self->taken++));
}

static void Iterator_dealloc(Iterator *self)
{
    Py_XDECREF(self->batch);
    Py_DECREF(self->rest.owner);
    PyObject_Free(self);
}

static PyTypeObject IteratorType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ContainerIterator",
    .tp_basicsize = sizeof(Iterator),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)Iterator_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)Iterator_next,
};

PyObject *iterate_span(Span span, Py_ssize_t first_batch)
{
    Iterator *self = PyObject_New(Iterator, &IteratorType);
    if (self) {
        self->rest = span;
        self->count = *span.count;
        self->batch = NULL;
        self->next_size = first_batch;
        Py_INCREF(span.owner);
    }
    return (PyObject *)self;
}

/* Return a list of the items of an iterator, whose reference is consumed. */
static PyObject *list_of(PyObject *iterator)
{
    PyObject *items = iterator ? PySequence_List(iterator) : NULL;
    Py_XDECREF(iterator);
    return items;
}

PyObject *list_span(Span span)
{
    return span.stop - span.start <= PAUSE_EVERY ? fetch_batch(&span, span.start, span.stop) : list_of(iterate_span(span, PAUSE_EVERY));
}

/* ---------------------------------------------------------------- comparison and repr */
PyObject *compare_contents(PyObject *self, PyObject *other, int op, PyTypeObject *type, PyObject *(*contents)(PyObject *))
{
    PyObject *one, *two, *result;
    if ((op != Py_EQ && op != Py_NE) || !PyObject_TypeCheck(other, type))
        Py_RETURN_NOTIMPLEMENTED;
    if (PyObject_Size(self) != PyObject_Size(other))
        return PyBool_FromLong(op == Py_NE);
    two = (one = contents(self)) ? contents(other) : NULL;
    result = two ? PyObject_RichCompare(one, two, op) : NULL;
    Py_XDECREF(one);
    Py_XDECREF(two);
    return result;
}

PyObject *repr_of(PyObject *self, PyObject *contents)
{
    PyObject *text = contents ? PyUnicode_FromFormat("%s(%R)", Py_TYPE(self)->tp_name, contents) : NULL;
    Py_XDECREF(contents);
    return text;
}

PyObject *repr_as_list(PyObject *self) { return repr_of(self, PySequence_List(self)); }

int iteration_init(void)
{
    PyObject *names = PyDict_New();
    empty_function = names ? PyRun_String("lambda: None", Py_eval_input, names, names) : NULL;
    Py_XDECREF(names);
    return empty_function && !PyType_Ready(&IteratorType);
}
