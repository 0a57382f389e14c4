/* Python classes as C sees them. Direct access to their __slots__ costs a tenth of PyObject_GetAttr. */
#pragma once

#include "objects.h"

/* A class that is imported at its first use, because its module imports this extension. */
typedef struct {
    const char *module, *name;
    PyObject *type;
} LazyClass;

/* Return whether a value has exactly this class. If the import fails, return false with an exception. */
static inline int has_class(PyObject *value, LazyClass *self)
{
    if (!self->type) {
        PyObject *module = PyImport_ImportModule(self->module);
        self->type = module ? PyObject_GetAttrString(module, self->name) : NULL;
        Py_XDECREF(module);
    }
    return (PyObject *)Py_TYPE(value) == self->type;
}

typedef struct {
    const char *name;
    PyTypeObject *owner; /* the class that declares the slot, or NULL before the first use */
    PyTypeObject *type;  /* that of the last object */
    Py_ssize_t offset;
} Attribute;

/* Return false on an exception. */
int find_attribute(Attribute *self, PyTypeObject *type);

/* Return the place of an attribute that is set, or NULL on an exception. */
static inline PyObject **attribute_in(PyObject *object, Attribute *self)
{
    PyObject **place;
    if (!Py_IS_TYPE(object, self->type) && !find_attribute(self, Py_TYPE(object)))
        return NULL;
    if (*(place = (PyObject **)((char *)object + self->offset)))
        return place;
    PyErr_SetString(PyExc_AttributeError, self->name);
    return NULL;
}

/* These two work like PyObject_GetAttr and PyObject_SetAttr. */
static inline PyObject *get_attribute(PyObject *object, Attribute *self)
{
    PyObject **place = attribute_in(object, self);
    return place ? Py_NewRef(*place) : NULL;
}

static inline int set_attribute(PyObject *object, Attribute *self, PyObject *value)
{
    PyObject **place = attribute_in(object, self);
    if (place)
        Py_SETREF(*place, Py_NewRef(value));
    return place ? 0 : -1;
}
