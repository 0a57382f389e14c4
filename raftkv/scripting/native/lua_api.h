/* The part of Lua 5.1's C API that the extension uses. lupa exports these functions but installs no headers.
 *
 * A function that allocates raises a Lua error, with longjmp, if memory runs out. So none is called while C holds the
 * GIL, a Python reference or memory that only a local variable points to. */
#pragma once

#include "../../fast/objects.h"

typedef struct lua_State lua_State;
typedef int (*lua_CFunction)(lua_State *);
typedef void (*lua_Hook)(lua_State *, void *);
typedef void *(*lua_Alloc)(void *, void *, size_t, size_t);

enum { LUA_TNIL, LUA_TBOOLEAN, LUA_TLIGHTUSERDATA, LUA_TNUMBER, LUA_TSTRING, LUA_TTABLE, LUA_TFUNCTION, LUA_TUSERDATA };
enum { LUA_REGISTRYINDEX = -10000, LUA_GLOBALSINDEX = -10002, LUA_MULTRET = -1, LUA_ERRMEM = 4 };
enum { LUA_GCCOUNT = 3, LUA_GCCOUNTB };

#define LUA_UPVALUE(number) (LUA_GLOBALSINDEX - (number))

#define LUA_FUNCTIONS(F)                                             \
    F(int, checkstack, (lua_State *, int))                           \
    F(void, createtable, (lua_State *, int, int))                    \
    F(int, gc, (lua_State *, int, int))                              \
    F(lua_Alloc, getallocf, (lua_State *, void **))                  \
    F(void, getfield, (lua_State *, int, const char *))              \
    F(int, getmetatable, (lua_State *, int))                         \
    F(int, getstack, (lua_State *, int, void *))                     \
    F(int, gettop, (lua_State *))                                    \
    F(const char *, getupvalue, (lua_State *, int, int))             \
    F(void, insert, (lua_State *, int))                              \
    F(int, isnumber, (lua_State *, int))                             \
    F(int, next, (lua_State *, int))                                 \
    F(size_t, objlen, (lua_State *, int))                            \
    F(int, pcall, (lua_State *, int, int, int))                      \
    F(void, pushboolean, (lua_State *, int))                         \
    F(void, pushcclosure, (lua_State *, lua_CFunction, int))         \
    F(void, pushlightuserdata, (lua_State *, void *))                \
    F(void, pushlstring, (lua_State *, const char *, size_t))        \
    F(void, pushnil, (lua_State *))                                  \
    F(void, pushnumber, (lua_State *, double))                       \
    F(int, pushthread, (lua_State *))                                \
    F(void, pushvalue, (lua_State *, int))                           \
    F(int, rawequal, (lua_State *, int, int))                        \
    F(void, rawget, (lua_State *, int))                              \
    F(void, rawgeti, (lua_State *, int, int))                        \
    F(void, rawset, (lua_State *, int))                              \
    F(void, rawseti, (lua_State *, int, int))                        \
    F(void, setallocf, (lua_State *, lua_Alloc, void *))             \
    F(void, setfield, (lua_State *, int, const char *))              \
    F(int, sethook, (lua_State *, lua_Hook, int, int))               \
    F(void, settop, (lua_State *, int))                              \
    F(int, toboolean, (lua_State *, int))                            \
    F(lua_CFunction, tocfunction, (lua_State *, int))                \
    F(Py_ssize_t, tointeger, (lua_State *, int))                     \
    F(const char *, tolstring, (lua_State *, int, size_t *))         \
    F(double, tonumber, (lua_State *, int))                          \
    F(void *, touserdata, (lua_State *, int))                        \
    F(int, type, (lua_State *, int))

typedef struct {
#define DECLARE(result, name, parameters) result(*name) parameters;
    LUA_FUNCTIONS(DECLARE)
#undef DECLARE
} LuaApi;

extern LuaApi lua;

static inline void lua_pop(lua_State *L, int count) { lua.settop(L, -count - 1); }

/* Push a table for `count` items, as large as if it had grown item by item. A script can tell from `#` once the table
 * has gaps. */
static inline void lua_push_grown_array(lua_State *L, int count)
{
    int size = count > 0;
    while (size < count)
        size *= 2;
    lua.createtable(L, size, 0);
}
