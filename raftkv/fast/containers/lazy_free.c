/* Frees a large container in steps, once nothing refers to it. raftkv/store/lazy_free.py drives the steps. */
#include "../module.h"
#include "containers.h"

enum {
    LAZY_ELEMENTS_MIN = 1 << 15,   /* fewer are freed in about a millisecond */
    LAZY_BYTES_MAX = 64 << 20,     /* beyond this backlog containers are freed at once, as one script may drop many */
    LAZY_STEP_ELEMENTS = 1024,
};

/* The contents of a former table or list, as an iterator that frees some of them per step. */
typedef struct {
    PyObject_HEAD
    Table table; /* neither is an object */
    List list;
    size_t bytes;
} Garbage;

static PyObject *lazy_queue_add; /* NULL if nothing would take the steps */
static size_t lazy_bytes;

/* Free the last slots of a subtree, with their entries if it has an `owner`. Return what is left of the budget. */
static size_t prune_subtree(Node **place, const Table *owner, size_t budget)
{
    Node *node = *place;
    if (!node)
        return budget;
    while (node->count && budget)
        if (node->is_inner) {
            budget = prune_subtree(&inner(node)->children[node->count - 1], owner, budget);
            node->count -= !inner(node)->children[node->count - 1];
        } else {
            if (owner)
                discard_entry(owner, node->entries[node->count - 1]);
            node->count = owner ? node->count - 1 : 0;
            budget--;
        }
    if (!node->count) {
        data_free(node);
        *place = NULL;
    }
    return budget;
}

/* Return whether more is left. */
static int free_garbage(Garbage *self, size_t budget)
{
    Indexes *indexes = indexes_of(&self->table);
    if (indexes) {
        budget = prune_subtree(&indexes->by_order.root, &self->table, budget);
        budget = prune_subtree(&indexes->by_name.root, NULL, budget);
        return !prune_subtree(&indexes->by_score.root, NULL, budget);
    }
    while (self->list.head && budget) {
        budget -= Py_MIN(budget, self->list.head->count);
        remove_chunk(&self->list, self->list.head);
    }
    return self->list.head != NULL;
}

static PyObject *Garbage_next(Garbage *self) { return free_garbage(self, LAZY_STEP_ELEMENTS) ? Py_NewRef(Py_None) : NULL; }

static void Garbage_dealloc(Garbage *self)
{
    (void)free_garbage(self, SIZE_MAX);
    data_free(self->table.rows);
    lazy_bytes -= self->bytes;
    Py_TYPE(self)->tp_free(self);
}

PyTypeObject GarbageType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.Garbage",
    .tp_basicsize = sizeof(Garbage),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_dealloc = (destructor)Garbage_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)Garbage_next,
};

void free_later_if_large(Table *table, List *list)
{
    PyObject *type, *value, *traceback;
    Garbage *garbage;
    if ((table ? table->count : list->count) < LAZY_ELEMENTS_MIN || !lazy_queue_add || lazy_bytes >= LAZY_BYTES_MAX)
        return;
    PyErr_Fetch(&type, &value, &traceback);
    if ((garbage = (Garbage *)PyType_GenericAlloc(&GarbageType, 0))) {
        lazy_bytes += garbage->bytes = table ? table_memory(table) : list_memory(list);
        if (table) {
            garbage->table = *table;
            table->rows = NULL;
            table->count = table->size = table->is_indexed = table->had_references = 0;
        } else {
            garbage->list = *list;
            list->head = NULL;
        }
        Py_XDECREF(PyObject_CallOneArg(lazy_queue_add, (PyObject *)garbage));
        Py_DECREF(garbage);
    }
    PyErr_Restore(type, value, traceback);
}

PyObject *set_lazy_queue(PyObject *Py_UNUSED(module), PyObject *add)
{
    Py_XSETREF(lazy_queue_add, add == Py_None ? NULL : Py_NewRef(add));
    Py_RETURN_NONE;
}
