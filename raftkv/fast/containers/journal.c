#include "journal.h"
#include "containers.h"
#include "iteration.h"

enum {
    COPIED_ELEMENTS_MAX = 32, /* a list up to this length is copied, as is a packed table */
    SPARE_CHANGES = 64,       /* as in undoable.py */
    JOURNAL_BUCKETS = 1021,
};

struct Journal {
    PyObject_HEAD
    PyObject *container;
    Journal *next; /* in its bucket */
    Change *changes;
    size_t length, capacity;
    size_t since_copy; /* the changes after the last WAS_COPIED */
    char is_paused;    /* a copy covers all further changes */
    char is_stopped;   /* by stop_logging(); a rollback is still possible until the next change */
    char is_rewinding;
    char is_lost; /* it has missed a change */
};

static Journal *journals[JOURNAL_BUCKETS];
static size_t journal_count;
static PyObject *restore_function;

static inline Journal **bucket_of(const void *container) { return &journals[(uintptr_t)container / GRAIN % JOURNAL_BUCKETS]; }

static inline Journal *find_journal(const void *container)
{
    Journal *journal = journal_count ? *bucket_of(container) : NULL;
    while (journal && (journal->container != container || journal->is_lost))
        journal = journal->next;
    return journal;
}

int is_journaled(const void *container)
{
    const Journal *journal = find_journal(container);
    return journal && !journal->is_paused;
}

/* ---------------------------------------------------------------- copies */
static inline int is_list(PyObject *value) { return !is_table(value) && PyObject_TypeCheck(value, &ListValueType); }

static PyObject *copy_container(PyObject *value) { return is_list(value) ? copy_list((List *)value, 0) : copy_table((Table *)value, 0); }

static void swap_contents(PyObject *one, PyObject *other)
{
    _Static_assert(sizeof(Table) == sizeof(List), "both are swapped alike");
    char held[sizeof(Table) - sizeof(PyObject)];
    memcpy(held, one + 1, sizeof held);
    memcpy(one + 1, other + 1, sizeof held);
    memcpy(other + 1, held, sizeof held);
}

/* The step of a small container. */
static PyObject *restore(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 2, 2))
        return NULL;
    if (!is_container(args[1]) || !PyObject_TypeCheck(args[0], Py_TYPE(args[1])))
        return PyErr_Format(PyExc_TypeError, "expected a container and its copy");
    if (is_journaled(args[0]))
        find_journal(args[0])->is_lost = 1;
    swap_contents(args[0], args[1]);
    Py_RETURN_NONE;
}

/* ---------------------------------------------------------------- recording */
inline Journal *journal_for_change(const void *container)
{
    Journal *journal = find_journal(container);
    if (!journal || journal->is_paused || journal->is_rewinding)
        return NULL;
    journal->is_lost = journal->is_stopped;
    return journal->is_lost ? NULL : journal;
}

static void release_change(const Change *change)
{
    Py_XDECREF(change->name);
    Py_XDECREF(change->value);
}

/* The references of the change move in. An exception means that one of them could not be made. */
static void append_change(Journal *self, Change change)
{
    Change *changes = self->changes;
    if (self->length == self->capacity)
        changes = PyMem_Realloc(changes, (self->capacity = 2 * self->capacity + 4) * sizeof change);
    self->changes = changes ? changes : self->changes;
    if ((self->is_lost = !changes || PyErr_Occurred()))
        release_change(&change);
    else
        changes[self->length++] = change;
}

void journal_copy(Journal *self, int empties)
{
    PyObject *type, *value, *traceback, *copy;
    PyErr_Fetch(&type, &value, &traceback);
    copy = empties ? data_object(&ListValueType, 0) : copy_container(self->container);
    if (copy && empties)
        swap_contents(self->container, copy);
    append_change(self, (Change){WAS_COPIED, .value = copy});
    self->is_paused = 1;
    self->since_copy = 0;
    PyErr_Restore(type, value, traceback);
}

Journal *journal_for_removals(const void *container, size_t before, size_t after)
{
    Journal *journal = before > after ? journal_for_change(container) : NULL;
    if (!journal || journal->since_copy + before - after <= after + SPARE_CHANGES)
        return journal;
    journal_copy(journal, 0);
    return NULL;
}

void journal_record(Journal *self, Change change, Element name, Element old)
{
    PyObject *type, *value, *traceback;
    /* The copy of an empty table would not be indexed, as the earlier changes expect. */
    if (++self->since_copy > (size_t)change.count + SPARE_CHANGES && change.count) {
        journal_copy(self, 0);
        return;
    }
    PyErr_Fetch(&type, &value, &traceback);
    change.name = bytes_of_element(name);
    change.value = bytes_of_element(old);
    append_change(self, change);
    PyErr_Restore(type, value, traceback);
}

/* ---------------------------------------------------------------- the type */
static int undo_change(Journal *self, const Change *change)
{
    self->since_copy -= self->since_copy > 0;
    if (change->kind != WAS_COPIED)
        return is_list(self->container) ? list_undo((List *)self->container, change) : table_undo((Table *)self->container, change);
    swap_contents(self->container, change->value);
    self->is_paused = 0;
    return 1;
}

/* The step of a large container. Its arguments are `length` and `is_paused` as they were before save(). */
static PyObject *Journal_rewind(Journal *self, PyObject *args, PyObject *Py_UNUSED(named))
{
    Py_ssize_t length;
    int was_paused;
    if (!PyArg_ParseTuple(args, "np", &length, &was_paused))
        return NULL;
    if (self->is_lost)
        return PyErr_Format(PyExc_RuntimeError, "cannot roll back a container: memory ran out, or it changed after stop_logging()");
    self->is_rewinding = 1;
    while (self->length > (size_t)length && !self->is_lost) {
        Change change = self->changes[--self->length];
        self->is_lost = !undo_change(self, &change) || ((self->length + 1) % PAUSE_EVERY == 0 && !pause_loop());
        release_change(&change);
    }
    self->is_rewinding = 0;
    self->is_paused = (char)was_paused;
    return self->is_lost ? NULL : Py_NewRef(Py_None);
}

/* The container of an eventual database has attributes, which may lead back to the log. */
static int Journal_traverse(Journal *self, visitproc visit, void *arg)
{
    Py_VISIT(self->container);
    return 0;
}

static void Journal_dealloc(Journal *self)
{
    Journal **link = bucket_of(self->container);
    PyObject_GC_UnTrack(self);
    while (*link != self)
        link = &(*link)->next;
    *link = self->next;
    journal_count--;
    while (self->length)
        release_change(&self->changes[--self->length]);
    PyMem_Free(self->changes);
    Py_DECREF(self->container);
    PyObject_GC_Del(self);
}

static PyTypeObject JournalType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.Journal",
    .tp_basicsize = sizeof(Journal),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_traverse = (traverseproc)Journal_traverse,
    .tp_dealloc = (destructor)Journal_dealloc,
    .tp_call = (ternaryfunc)Journal_rewind,
};

static Journal *new_journal(PyObject *container)
{
    Journal *self = (Journal *)PyType_GenericAlloc(&JournalType, 0);
    if (self) {
        self->container = Py_NewRef(container);
        self->next = *bucket_of(container);
        *bucket_of(container) = self;
        journal_count++;
    }
    return self;
}

/* ---------------------------------------------------------------- the methods of the containers */
/* The reference to `step` is consumed. Return false on an exception. */
static int append_step(PyObject *log, PyObject *step)
{
    int failed = !step || PyList_Append(log, step);
    Py_XDECREF(step);
    return !failed;
}

static PyObject *save_copy(PyObject *value, PyObject *log)
{
    PyObject *copy = copy_container(value);
    int done = copy && append_step(log, PyTuple_Pack(3, restore_function, value, copy));
    Py_XDECREF(copy);
    return done ? Py_NewRef(Py_False) : NULL;
}

PyObject *container_save(PyObject *value, PyObject *log)
{
    Journal *journal;
    int done, is_small = is_list(value) ? ((List *)value)->count <= COPIED_ELEMENTS_MAX : !((Table *)value)->is_indexed;
    if (!PyList_Check(log))
        return PyErr_Format(PyExc_TypeError, "the undo log must be a list");
    if (is_small && !is_journaled(value))
        return save_copy(value, log);
    if (!(journal = (Journal *)Py_XNewRef((PyObject *)find_journal(value))) && !(journal = new_journal(value)))
        return NULL;
    if ((done = append_step(log, Py_BuildValue("OnO", journal, (Py_ssize_t)journal->length, journal->is_paused ? Py_True : Py_False))))
        journal->is_paused = journal->is_stopped = 0;
    Py_DECREF(journal);
    return done ? Py_NewRef(Py_True) : NULL;
}

PyObject *container_stop_logging(PyObject *value, PyObject *Py_UNUSED(none))
{
    Journal *journal = find_journal(value);
    if (journal)
        journal->is_stopped = 1;
    Py_RETURN_NONE;
}

int journal_init(void)
{
    static PyMethodDef definition = METHOD("restore", restore, METH_FASTCALL);
    return (restore_function = PyCFunction_New(&definition, NULL)) && !PyType_Ready(&JournalType);
}
