/* ListValue, the Python type of chunks.h. lists.py documents it. */
#include "containers.h"
#include "iteration.h"

enum { SINGLE_DELETIONS_MAX = 64 }; /* as in lists.py */

/* ---------------------------------------------------------------- read */
static Py_ssize_t List_length(List *self) { return self->count; }

static PyObject *List_item(List *self, Py_ssize_t index)
{
    Spot spot;
    return check_index(index, self->count) ? (spot = list_seek(self, index), bytes_of_element(spot_element(&spot))) : NULL;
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

static PyObject *List_bytes_between(List *self, PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t start, stop, size = 0;
    Spot spot;
    if (!read_span(args, nargs, self->count, &start, &stop))
        return NULL;
    spot = start < stop ? list_seek(self, start) : (Spot){0};
    for (size_t steps = 0; start++ < stop;) {
        size += list_next(&spot).size;
        if (!pause_after(&steps))
            return NULL;
    }
    return PyLong_FromSsize_t(size);
}

/* Append the offsets of an element in a span to `found`, until that has `most`. Return false on an exception. */
static int find_in_span(const List *self, Element element, Span span, Py_ssize_t most, PyObject *found)
{
    Py_ssize_t size = span.stop - span.start;
    Spot spot = list_seek(self, span.backwards ? self->count - span.stop : span.start);
    char *is_equal = PyMem_Malloc(size);
    int done = is_equal || PyErr_NoMemory();
    for (Py_ssize_t i = 0; done && i < size; i++) { /* a list can be read only forwards */
        Element held = list_next(&spot);
        is_equal[span.backwards ? size - 1 - i : i] = held.size == element.size && !compare_elements(held, element);
    }
    for (Py_ssize_t i = 0; done && i < size && PyList_GET_SIZE(found) < most; i++)
        if (is_equal[i]) {
            PyObject *offset = PyLong_FromSsize_t(span.start + i);
            done = offset && !PyList_Append(found, offset);
            Py_XDECREF(offset);
        }
    PyMem_Free(is_equal);
    return done && (size < PAUSE_EVERY || pause_loop());
}

static PyObject *List_find(List *self, PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t stop, most;
    Element element;
    PyObject *found;
    Span span;
    if (!has_arguments(nargs, 3, 3) || !read_element(args[0], &element) || !check_index(stop = PyLong_AsSsize_t(args[1]), (size_t)self->count + 1) ||
        ((most = PyLong_AsSsize_t(args[2])) == -1 && PyErr_Occurred()))
        return NULL;
    span = whole_list(self, most < 0);
    most = most < 0 ? -Py_MAX(most, -stop) : most;
    for (found = PyList_New(0); found && span.start < stop && PyList_GET_SIZE(found) < most; span.start = span.stop) {
        /* Spans double in size, as the batches of an iterator do. */
        span.stop = Py_MIN(stop, span.start + Py_MIN(span.start + FIRST_BATCH, Py_MAX(PAUSE_EVERY, (Py_ssize_t)self->count / 16)));
        if (!find_in_span(self, element, span, most, found))
            Py_CLEAR(found);
    }
    return found;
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
        last->is_binary |= chunk->is_binary;
        copy->count += last->count;
        copy->grains -= chunk_grains(chunk); /* add_chunk() has counted its copy, which may be smaller */
    }
    if (copy)
        copy->grains += source->grains;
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
    if ((item = bytes_of_element(spot_element(&spot))))
        list_remove(self, spot);
    return item;
}

static PyObject *List_pop(List *self, PyObject *Py_UNUSED(none)) { return pop_element(self, (Py_ssize_t)self->count - 1); }

static PyObject *List_popleft(List *self, PyObject *Py_UNUSED(none)) { return pop_element(self, 0); }

/* Remove elements from one end, in whole chunks unless a journal needs each. Return false on an exception. */
static int shorten(List *self, size_t length, int from_left)
{
    for (size_t steps = 0; self->count > length;) {
        Spot spot = list_seek(self, from_left ? 0 : self->count - 1);
        if (spot.chunk->count <= self->count - length && !journal_for_change(self))
            remove_chunk(self, spot.chunk);
        else
            list_remove(self, spot);
        if (!pause_after(&steps))
            return 0;
    }
    return 1;
}

static PyObject *List_trim(List *self, PyObject *const *args, Py_ssize_t nargs)
{
    Py_ssize_t start, stop;
    if (!read_span(args, nargs, self->count, &start, &stop))
        return NULL;
    (void)journal_for_removals(self, self->count, stop - start);
    return shorten(self, stop, 0) && shorten(self, stop - start, 1) ? Py_NewRef(Py_None) : NULL;
}

static inline Py_ssize_t offset_at(PyObject *offsets, Py_ssize_t at)
{
    return at < PyList_GET_SIZE(offsets) ? PyLong_AsSsize_t(PyList_GET_ITEM(offsets, at)) : -1;
}

/* Replace the elements by a copy without those at `offsets`. After an exception, return false and change nothing. */
static int rebuild_without(List *self, PyObject *offsets)
{
    List kept = {0};
    Spot spot = list_seek(self, 0);
    Py_ssize_t skipped = 0, next = offset_at(offsets, 0);
    int done = 1;
    for (size_t index = 0; done && index < self->count; done = done && pause_after(&index)) {
        Element element = list_next(&spot);
        if ((Py_ssize_t)index == next)
            next = offset_at(offsets, ++skipped);
        else
            done = list_insert(&kept, kept.count, element);
    }
    list_clear(done ? self : &kept);
    if (done) {
        kept.ob_base = self->ob_base;
        *self = kept;
    }
    return done;
}

static PyObject *List_delete_at(List *self, PyObject *offsets)
{
    if (!PyList_Check(offsets))
        return PyErr_Format(PyExc_TypeError, "expected a list of offsets");
    for (Py_ssize_t at = PyList_GET_SIZE(offsets), next = self->count; at--; next = offset_at(offsets, at))
        if (!check_index(offset_at(offsets, at), next))
            return NULL;
    if (PyList_GET_SIZE(offsets) > SINGLE_DELETIONS_MAX)
        return rebuild_without(self, offsets) ? Py_NewRef(Py_None) : NULL;
    for (Py_ssize_t at = PyList_GET_SIZE(offsets); at--;)
        list_remove(self, list_seek(self, offset_at(offsets, at)));
    Py_RETURN_NONE;
}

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
    METHOD("bytes_between", List_bytes_between, METH_FASTCALL),
    METHOD("clear", List_clear, METH_NOARGS),
    METHOD("copy", List_copy, METH_NOARGS),
    METHOD("delete_at", List_delete_at, METH_O),
    METHOD("extend", List_extend, METH_O),
    METHOD("extendleft", List_extendleft, METH_O),
    METHOD("find", List_find, METH_FASTCALL),
    METHOD("insert", List_insert, METH_FASTCALL),
    METHOD("memory", List_memory, METH_O),
    METHOD("pop", List_pop, METH_NOARGS),
    METHOD("popleft", List_popleft, METH_NOARGS),
    METHOD("slice", List_slice, METH_FASTCALL),
    METHOD("trim", List_trim, METH_FASTCALL),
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
