/* Python's C API, and the helpers for it that several files use. Include this before any system header. */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stddef.h>
#include <stdint.h>

/* Our allocators tell AddressSanitizer which of their bytes are in use. */
#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/asan_interface.h>
#else
#define ASAN_POISON_MEMORY_REGION(block, size) ((void)0)
#define ASAN_UNPOISON_MEMORY_REGION(block, size) ((void)0)
#endif

#define METHOD(name, function, flags) {name, (PyCFunction)(void (*)(void))function, flags, NULL}

/* The strings that are interned when the module is loaded. */
#define INTERNED_NAMES(F)                          \
    F(name_acknowledged, "acknowledged")           \
    F(name_after, "_after_fast_path")              \
    F(name_append, "append")                       \
    F(name_blocks, "blocks")                       \
    F(name_counts, "_counts")                      \
    F(name_decrypt, "decrypt")                     \
    F(name_encrypt, "encrypt")                     \
    F(name_eventual, "eventual")                   \
    F(name_items, "items")                         \
    F(name_merge_into, "_merge_into")              \
    F(name_name, "name")                           \
    F(name_placed, "placed")                       \
    F(name_prefixes, "prefixes")                   \
    F(name_release_positions, "release_positions") \
    F(name_replies, "replies")                     \
    F(name_save, "save")                           \
    F(name_save_value, "save_value")               \
    F(name_saved, "_saved")                        \
    F(name_sealed, "sealed")                       \
    F(name_sequence, "sequence")                   \
    F(name_session, "session")                     \
    F(name_session_run, "RAFT.SESSION RUN")        \
    F(name_stop_logging, "stop_logging")           \
    F(name_tail, "tail")                           \
    F(name_ttl_ms, "ttl_ms")                       \
    F(name_undo_appends, "_undo_appends")          \
    F(name_used_ms, "used_ms")

#define DECLARE_NAME(variable, text) extern PyObject *variable;
INTERNED_NAMES(DECLARE_NAME)

static inline int has_arguments(Py_ssize_t nargs, Py_ssize_t least, Py_ssize_t most)
{
    if (nargs < least || nargs > most)
        PyErr_Format(PyExc_TypeError, "expected %zd to %zd arguments, not %zd", least, most, nargs);
    return nargs >= least && nargs <= most;
}

/* Steals both references, which may be NULL. */
static inline PyObject *pair_or_null(PyObject *first, PyObject *second)
{
    PyObject *pair = first && second ? PyTuple_Pack(2, first, second) : NULL;
    Py_XDECREF(first);
    Py_XDECREF(second);
    return pair;
}

/* Fill a new tuple, stealing the references to its items. Return NULL if the tuple or an item is. */
static inline PyObject *fill_tuple(PyObject *tuple, size_t count, PyObject *const *items)
{
    for (size_t i = 0; i < count; i++) {
        if (tuple && items[i]) {
            PyTuple_SET_ITEM(tuple, i, items[i]);
        } else {
            Py_CLEAR(tuple);
            Py_XDECREF(items[i]);
        }
    }
    return tuple;
}

/* A tuple of new references. Py_BuildValue spends longer on its format than on the tuple. */
#define COUNT_OF(...) (sizeof((PyObject *[]){__VA_ARGS__}) / sizeof(PyObject *))
#define TUPLE_OF(...) fill_tuple(PyTuple_New(COUNT_OF(__VA_ARGS__)), COUNT_OF(__VA_ARGS__), (PyObject *[]){__VA_ARGS__})
