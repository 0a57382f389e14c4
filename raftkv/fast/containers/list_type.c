/* ListValue, the Python type of chunks.h. lists.py documents it. */
#include "containers.h"
#include "iteration.h"

/* ---------------------------------------------------------------- read */
static Py_ssize_t List_length(List *self) { return self->count; }

static PyObject *List_item(List *self, Py_ssize_t index)
{
    return check_index(index, self->count) ? bytes_of_element(decode_element(spot_bytes(list_seek(self, index)))) : NULL;
}

static PyObject *fetch_elements(PyObject *owner, Py_ssize_t start, Py_ssize_t stop, int Py_UNUSED(what))
{
    PyObject *items = PyList_New(stop - start);
    Spot spot = start < stop ? list_seek((List *)owner, start) : (Spot){0};
    for (Py_ssize_t i = 0; items && i < stop - start; i++) {
        PyObject *item = bytes_of_element(list_next(&spot));
        if (item)
            PyList_SET_ITEM(items, i, item);
        else
            Py_CLEAR(items);
    }
    return items;
}

static inline Span whole_list(List *self, int backwards)
{
    return (Span){(PyObject *)self, fetch_elements, &self->count, 0, self->count, 0, backwards};
}

static PyObject *List_iter(List *self) { return iterate_span(whole_list(self, 0), FIRST_BATCH); }

static PyObject *List_reversed(List *self, PyObject *Py_UNUSED(none)) { return iterate_span(whole_list(self, 1), FIRST_BATCH); }

static PyObject *List_slice(List *self, PyObject *const *args, Py_ssize_t nargs)
{
    Span span = whole_list(self, 0);
    return read_span(args, nargs, self->count, &span.start, &span.stop) ? list_span(span) : NULL;
}

static PyObject *List_memory(List *self, PyObject *Py_UNUSED(samples)) { return PyLong_FromSize_t(list_memory(self)); }

static PyObject *List_compare(PyObject *self, PyObject *other, int op)
{
    return compare_contents(self, other, op, &ListValueType, PySequence_List);
}

PyObject *copy_list(const List *source, int detach)
{
    List *copy = (List *)data_object(&ListValueType, 0);
    Chunk *last = NULL;
    for (Chunk *chunk = source->head; copy && copy->count < source->count; chunk = next_chunk(chunk)) {
        if (!(last = add_chunk(copy, last, chunk->is_linked, chunk->elements, chunk->size, chunk->count))) {
            Py_DECREF(copy);
            return NULL;
        }
        retain_elements(last->elements, last->size, detach);
        copy->count += last->count;
    }
    if (copy)
        copy->grains = source->grains;
    return (PyObject *)copy;
}

static PyObject *List_copy(List *self, PyObject *Py_UNUSED(none)) { return copy_list(self, 0); }

/* ---------------------------------------------------------------- change */
static inline int insert_item(List *self, size_t index, PyObject *item)
{
    Element element;
    return read_element(item, &element) && list_insert(self, index, element) ? 1 : -1;
}

static int add_right(PyObject *self, PyObject *item) { return insert_item((List *)self, ((List *)self)->count, item); }

static int add_left(PyObject *self, PyObject *item) { return insert_item((List *)self, 0, item); }

static inline PyObject *none_unless_failed(Py_ssize_t result) { return result < 0 ? NULL : Py_NewRef(Py_None); }

static PyObject *List_append(PyObject *self, PyObject *item) { return none_unless_failed(add_right(self, item)); }

static PyObject *List_appendleft(PyObject *self, PyObject *item) { return none_unless_failed(add_left(self, item)); }

static PyObject *List_extend(PyObject *self, PyObject *items) { return none_unless_failed(add_all(self, items, add_right)); }

static PyObject *List_extendleft(PyObject *self, PyObject *items) { return none_unless_failed(add_all(self, items, add_left)); }

static PyObject *List_insert(List *self, PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t index = has_arguments(nargs, 2, 2) ? PyLong_AsSsize_t(args[0]) : -1;
    return check_index(index, (size_t)self->count + 1) ? none_unless_failed(insert_item(self, index, args[1])) : NULL;
}

static int List_assign(List *self, Py_ssize_t index, PyObject *item)
{
    Element element;
    if (!check_index(index, self->count))
        return -1;
    if (item)
        return read_element(item, &element) && list_replace(self, list_seek(self, index), element) ? 0 : -1;
    list_remove(self, list_seek(self, index));
    return 0;
}

static PyObject *pop_element(List *self, Py_ssize_t index)
{
    Spot spot;
    PyObject *item;
    if (!check_index(index, self->count))
        return NULL;
    spot = list_seek(self, index);
    if ((item = bytes_of_element(decode_element(spot_bytes(spot)))))
        list_remove(self, spot);
    return item;
}

static PyObject *List_pop(List *self, PyObject *Py_UNUSED(none)) { return pop_element(self, (Py_ssize_t)self->count - 1); }

static PyObject *List_popleft(List *self, PyObject *Py_UNUSED(none)) { return pop_element(self, 0); }

static PyObject *List_clear(List *self, PyObject *Py_UNUSED(none))
{
    list_clear(self);
    Py_RETURN_NONE;
}

/* ---------------------------------------------------------------- the type */
static int List_init(PyObject *self, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *items = NULL;
    return PyArg_UnpackTuple(args, "ListValue", 0, 1, &items) && (!items || add_all(self, items, add_right) >= 0) ? 0 : -1;
}

static void List_dealloc(List *self)
{
    free_later_if_large(NULL, self);
    list_clear(self);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef LIST_METHODS[] = {
    UNDO_METHODS,
    METHOD("__reversed__", List_reversed, METH_NOARGS),
    METHOD("append", List_append, METH_O),
    METHOD("appendleft", List_appendleft, METH_O),
    METHOD("clear", List_clear, METH_NOARGS),
    METHOD("copy", List_copy, METH_NOARGS),
    METHOD("extend", List_extend, METH_O),
    METHOD("extendleft", List_extendleft, METH_O),
    METHOD("insert", List_insert, METH_FASTCALL),
    METHOD("memory", List_memory, METH_O),
    METHOD("pop", List_pop, METH_NOARGS),
    METHOD("popleft", List_popleft, METH_NOARGS),
    METHOD("slice", List_slice, METH_FASTCALL),
    {NULL, NULL, 0, NULL},
};

static PySequenceMethods LIST_SEQUENCE = {
    .sq_length = (lenfunc)List_length,
    .sq_item = (ssizeargfunc)List_item,
    .sq_ass_item = (ssizeobjargproc)List_assign,
};

PyTypeObject ListValueType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ListValue",
    .tp_basicsize = sizeof(List),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_alloc = data_object,
    .tp_free = data_free,
    .tp_new = PyType_GenericNew,
    .tp_init = List_init,
    .tp_dealloc = (destructor)List_dealloc,
    .tp_repr = repr_as_list,
    .tp_richcompare = List_compare,
    .tp_iter = (getiterfunc)List_iter,
    .tp_as_sequence = &LIST_SEQUENCE,
    .tp_methods = LIST_METHODS,
};
