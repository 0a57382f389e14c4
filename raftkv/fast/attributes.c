#include "attributes.h"

#include <structmember.h>

int find_attribute(Attribute *self, PyTypeObject *type)
{
    if (!self->owner || !PyType_IsSubtype(type, self->owner)) {
        PyObject *found = PyObject_GetAttrString((PyObject *)type, self->name);
        int is_slot = found && Py_IS_TYPE(found, &PyMemberDescr_Type) && PyType_IsSubtype(type, PyDescr_TYPE(found)) &&
                      ((PyMemberDescrObject *)found)->d_member->type == T_OBJECT_EX;
        if (is_slot) {
            self->offset = ((PyMemberDescrObject *)found)->d_member->offset;
            self->owner = PyDescr_TYPE(found); /* `type` keeps it alive */
        } else if (found) {
            PyErr_Format(PyExc_TypeError, "%s must be in __slots__", self->name);
        }
        Py_XDECREF(found);
        if (!is_slot)
            return 0;
    }
    Py_XSETREF(self->type, (PyTypeObject *)Py_NewRef((PyObject *)type));
    return 1;
}
