#include "lua_api.h"
#include "../../fast/module.h"
#include <dlfcn.h>

LuaApi lua;

/* Find the functions in the shared object at `path`, which must be loaded. Return False if one is missing. */
PyObject *bind_lua(PyObject *Py_UNUSED(module), PyObject *path)
{
    const char *file = PyBytes_AsString(path);
    void *library;
    LuaApi found;
    if (!file)
        return NULL;
    library = dlopen(file, RTLD_NOW | RTLD_NOLOAD);
#define RESOLVE(result, name, parameters) &&(found.name = (result(*) parameters)dlsym(library, "lua_" #name))
    if (!(library LUA_FUNCTIONS(RESOLVE)))
        Py_RETURN_FALSE;
    lua = found;
    Py_RETURN_TRUE;
}
