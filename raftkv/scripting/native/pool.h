/* An allocator for the small objects of a shared Lua state, which are created one by one and collected by the thousand.
 * malloc is slow at that. Lua passes the size of every block, so a free list for each size is enough. */
#pragma once

#include "lua_api.h"

/* Give a Lua state a pool, if there is memory for one. `L` is the main thread. */
void pool_install(lua_State *L);
