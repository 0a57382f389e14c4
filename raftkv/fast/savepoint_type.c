/* The type SavepointBase. plain_savepoint.py is the same in Python and documents it. */
#include "attributes.h"
#include "savepoints.h"

#include <structmember.h>

static Attribute savepoint_attribute = {.name = "savepoint"}, last_savepoint_attribute = {.name = "last_savepoint"},
                 snapshot_version_attribute = {.name = "snapshot_version"};

/* Return a new reference to a list that nested savepoints share. */
#define SHARED_LIST(outer, member) ((outer) == Py_None ? PyList_New(0) : Py_NewRef(((Savepoint *)(outer))->member))

static Savepoint *allocate(PyTypeObject *type, PyObject *keyspace, PyObject *outer)
{
    Savepoint *self = (Savepoint *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->keyspace = Py_NewRef(keyspace);
    self->outer = Py_NewRef(outer);
    if (!(self->keys = PyDict_New()) || !(self->edits = PyDict_New()) || !(self->unsaved = PyDict_New()) ||
        !(self->held = PyList_New(0)) || !(self->log = SHARED_LIST(outer, log)) || !(self->effects = SHARED_LIST(outer, effects)) ||
        !(self->logging = SHARED_LIST(outer, logging)))
        Py_CLEAR(self);
    return self;
}

/* Return the keyspace's last outermost savepoint if that is empty and nothing else refers to it, or else a new one.
 * Allocating its parts would add 5% to a short script. */
static Savepoint *outermost(PyTypeObject *type, PyObject *keyspace)
{
    Savepoint *self = (Savepoint *)get_attribute(keyspace, &last_savepoint_attribute);
    if (!self || (Py_IS_TYPE(self, type) && Py_REFCNT(self) == 2 && self->is_committed))
        return self;
    Py_DECREF(self);
    if ((self = allocate(type, keyspace, Py_None)) && set_attribute(keyspace, &last_savepoint_attribute, (PyObject *)self))
        Py_CLEAR(self);
    return self;
}

static int open_savepoint(Savepoint *self, PyObject *arguments)
{
    Py_XSETREF(self->arguments, Py_NewRef(arguments));
    self->log_length = PyList_GET_SIZE(self->log);
    self->effects_length = PyList_GET_SIZE(self->effects);
    self->is_open = 1;
    self->is_committed = self->has_flushed = 0;
    Py_XSETREF(self->snapshot_version, get_attribute(self->keyspace, &snapshot_version_attribute));
    return self->snapshot_version && !set_attribute(self->keyspace, &savepoint_attribute, (PyObject *)self);
}

static PyObject *Savepoint_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    PyObject *keyspace = has_arguments(PyTuple_GET_SIZE(args), 1, PY_SSIZE_T_MAX) ? PyTuple_GET_ITEM(args, 0) : NULL;
    PyObject *outer = keyspace ? get_attribute(keyspace, &savepoint_attribute) : NULL;
    Savepoint *self = NULL;
    if (outer == Py_None)
        self = outermost(type, keyspace);
    else if (outer && PyObject_TypeCheck(outer, &SavepointType))
        self = allocate(type, keyspace, outer);
    else if (outer)
        PyErr_SetString(PyExc_TypeError, "the keyspace's savepoint is of another type");
    Py_XDECREF(outer);
    if (self && !open_savepoint(self, args))
        Py_CLEAR(self);
    return (PyObject *)self;
}

PyObject *Savepoint_keys_of(Savepoint *self, PyObject *database)
{
    PyObject *keys = PyDict_GetItemWithError(self->keys, database);
    if (keys)
        return is_saved_keys(keys) ? Py_NewRef(keys) : PyErr_Format(PyExc_TypeError, "expected two key tables");
    keys = PyErr_Occurred() ? NULL : pair_or_null((PyObject *)keys_new(), (PyObject *)keys_new());
    if (keys && PyDict_SetItem(self->keys, database, keys))
        Py_CLEAR(keys);
    return keys;
}

static PyObject *Savepoint_save_key(Savepoint *self, PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *keys = has_arguments(nargs, 3, 3) ? Savepoint_keys_of(self, args[0]) : NULL;
    int saved = 0;
    if (keys && PyBytes_CheckExact(args[2])) {
        Key key = key_of_bytes(args[2]);
        Record *record = is_slot_list(args[1]) ? keys_record(table_in(args[1], key.slot), &key) : NULL;
        saved = save_unedited(self, (KeyTable *)PyTuple_GET_ITEM(keys, 0), &key, record);
    } else if (keys) {
        PyErr_SetString(PyExc_TypeError, "a key must be bytes");
    }
    Py_XDECREF(keys);
    return saved ? Py_NewRef(Py_None) : NULL;
}

/* ---------------------------------------------------------------- ending */
/* Drop the result of a call. Return false on an exception, as do the next two functions. */
static inline int succeeded(PyObject *result)
{
    Py_XDECREF(result);
    return result != NULL;
}

static inline int clear_list(PyObject *list) { return !PyList_GET_SIZE(list) || !PyList_SetSlice(list, 0, PY_SSIZE_T_MAX, NULL); }

/* Call a function for each item of a list, and empty the list. */
static int drain(PyObject *list, PyObject *(*function)(PyObject *))
{
    int ok = 1;
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(list); i++) {
        PyObject *item = Py_NewRef(PyList_GET_ITEM(list, i));
        ok = succeeded(function(item));
        Py_DECREF(item);
    }
    return ok && clear_list(list);
}

static PyObject *release_table(PyObject *table) { return PyObject_CallMethodNoArgs(table, name_release_positions); }

static PyObject *end_logging(PyObject *value) { return PyObject_CallMethodNoArgs(value, name_stop_logging); }

static PyObject *run_effect(PyObject *effect)
{
    if (!PyTuple_CheckExact(effect) || !PyTuple_GET_SIZE(effect))
        return PyErr_Format(PyExc_TypeError, "expected a function and its arguments");
    return PyObject_Vectorcall(PyTuple_GET_ITEM(effect, 0), PySequence_Fast_ITEMS(effect) + 1, PyTuple_GET_SIZE(effect) - 1, NULL);
}

/* Drop the saved keys. The empty tables of a single database stay for the next request. */
static void clear_keys(PyObject *by_database)
{
    PyObject *keys;
    Py_ssize_t at = 0;
    if (PyDict_GET_SIZE(by_database) != 1 || !PyDict_Next(by_database, &at, NULL, &keys) || !is_saved_keys(keys)) {
        PyDict_Clear(by_database);
        return;
    }
    Py_INCREF(keys); /* freeing a value can run any code */
    KeyTableType.tp_clear(PyTuple_GET_ITEM(keys, 0));
    KeyTableType.tp_clear(PyTuple_GET_ITEM(keys, 1));
    Py_DECREF(keys);
}

static PyObject *Savepoint_release(Savepoint *self, PyObject *Py_UNUSED(none))
{
    if (!drain(self->held, release_table) || (self->outer == Py_None && !(drain(self->logging, end_logging) && clear_list(self->log))))
        return NULL;
    Py_CLEAR(self->arguments);
    clear_keys(self->keys);
    PyDict_Clear(self->edits);
    PyDict_Clear(self->unsaved);
    Py_RETURN_NONE;
}

static PyObject *Savepoint_commit(Savepoint *self, PyObject *Py_UNUSED(none))
{
    int is_nested = self->outer != Py_None;
    if (!self->is_open)
        Py_RETURN_NONE;
    self->is_open = 0;
    if (set_attribute(self->keyspace, &savepoint_attribute, self->outer) ||
        (is_nested && !succeeded(PyObject_CallMethodOneArg((PyObject *)self, name_merge_into, self->outer))) ||
        !succeeded(Savepoint_release(self, NULL)) || (!is_nested && !drain(self->effects, run_effect)))
        return NULL;
    self->is_committed = 1;
    Py_RETURN_NONE;
}

/* ---------------------------------------------------------------- the type */
#define EACH_OBJECT(F, self) \
    F(self->keyspace); F(self->snapshot_version); F(self->outer); F(self->keys); F(self->edits); \
    F(self->unsaved); F(self->held); F(self->log); F(self->effects); F(self->logging); F(self->arguments)

/* There is no tp_clear, so that no container is ever NULL. Every cycle passes through the keyspace, a dict or a list. */
static int Savepoint_traverse(Savepoint *self, visitproc visit, void *arg)
{
    EACH_OBJECT(Py_VISIT, self);
    return 0;
}

static void Savepoint_dealloc(Savepoint *self)
{
    PyObject_GC_UnTrack(self);
    EACH_OBJECT(Py_XDECREF, self);
    Py_TYPE(self)->tp_free(self);
}

static PyMethodDef SAVEPOINT_METHODS[] = {
    METHOD("keys_of", Savepoint_keys_of, METH_O),
    METHOD("save_key", Savepoint_save_key, METH_FASTCALL),
    METHOD("commit", Savepoint_commit, METH_NOARGS),
    METHOD("_release", Savepoint_release, METH_NOARGS),
    {NULL, NULL, 0, NULL},
};

static PyMemberDef SAVEPOINT_MEMBERS[] = {
    {"_keyspace", T_OBJECT_EX, offsetof(Savepoint, keyspace), READONLY, NULL},
    {"_snapshot_version", T_OBJECT_EX, offsetof(Savepoint, snapshot_version), READONLY, NULL},
    {"_arguments", T_OBJECT_EX, offsetof(Savepoint, arguments), READONLY, NULL},
    {"outer", T_OBJECT_EX, offsetof(Savepoint, outer), READONLY, NULL},
    {"keys", T_OBJECT_EX, offsetof(Savepoint, keys), READONLY, NULL},
    {"edits", T_OBJECT_EX, offsetof(Savepoint, edits), READONLY, NULL},
    {"unsaved", T_OBJECT_EX, offsetof(Savepoint, unsaved), READONLY, NULL},
    {"held", T_OBJECT_EX, offsetof(Savepoint, held), READONLY, NULL},
    {"log", T_OBJECT_EX, offsetof(Savepoint, log), READONLY, NULL},
    {"effects", T_OBJECT_EX, offsetof(Savepoint, effects), READONLY, NULL},
    {"logging", T_OBJECT_EX, offsetof(Savepoint, logging), READONLY, NULL},
    {"_log_length", T_PYSSIZET, offsetof(Savepoint, log_length), READONLY, NULL},
    {"_effects_length", T_PYSSIZET, offsetof(Savepoint, effects_length), READONLY, NULL},
    {"is_open", T_BOOL, offsetof(Savepoint, is_open), 0, NULL},
    {"_has_flushed", T_BOOL, offsetof(Savepoint, has_flushed), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject SavepointType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.SavepointBase",
    .tp_basicsize = sizeof(Savepoint),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_new = Savepoint_new,
    .tp_dealloc = (destructor)Savepoint_dealloc,
    .tp_traverse = (traverseproc)Savepoint_traverse,
    .tp_methods = SAVEPOINT_METHODS,
    .tp_members = SAVEPOINT_MEMBERS,
};
