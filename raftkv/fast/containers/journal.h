/* Undoes the changes to a table or list, for savepoints. undoable.py documents the methods. */
#pragma once

#include "elements.h"

PyObject *container_save(PyObject *value, PyObject *log);
PyObject *container_stop_logging(PyObject *value, PyObject *none);

#define UNDO_METHODS METHOD("save", container_save, METH_O), METHOD("stop_logging", container_stop_logging, METH_NOARGS)

int journal_init(void);
