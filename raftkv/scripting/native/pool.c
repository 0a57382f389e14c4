#include "pool.h"
#include <stdlib.h>
#include <string.h>

enum { POOL_GRAIN = 16, POOL_BLOCK_MAX = 1024, POOL_BYTES = 4 * 1024 * 1024 };

typedef struct {
    _Alignas(POOL_GRAIN) char bytes[POOL_BYTES];
    size_t used;                                   /* of `bytes` */
    void *unused[POOL_BLOCK_MAX / POOL_GRAIN + 1]; /* by size in grains; each block points to the next */
    lua_Alloc other;                               /* for large and older blocks, and once the pool is full */
    void *other_data;
    lua_State *L;
} Pool;

static inline size_t grains_of(size_t size) { return (size + POOL_GRAIN - 1) / POOL_GRAIN; }

/* Return a new block of at least one byte, or NULL. */
static inline void *pool_take(Pool *pool, size_t size)
{
    size_t grains = grains_of(size);
    void *block;
    if (size > POOL_BLOCK_MAX || (!pool->unused[grains] && pool->used + grains * POOL_GRAIN > POOL_BYTES))
        return pool->other(pool->other_data, NULL, 0, size);
    if ((block = pool->unused[grains])) {
        ASAN_UNPOISON_MEMORY_REGION(block, sizeof block);
        pool->unused[grains] = *(void **)block;
        __builtin_prefetch(pool->unused[grains]);
    } else {
        block = pool->bytes + pool->used;
        pool->used += grains * POOL_GRAIN;
    }
    ASAN_UNPOISON_MEMORY_REGION(block, size);
    return block;
}

static inline void pool_give(Pool *pool, void *block, size_t size)
{
    size_t grains = grains_of(size);
    ASAN_UNPOISON_MEMORY_REGION(block, sizeof block);
    *(void **)block = pool->unused[grains];
    pool->unused[grains] = block;
    ASAN_POISON_MEMORY_REGION(block, grains * POOL_GRAIN);
}

/* A lua_Alloc. */
static void *pool_resize(void *data, void *block, size_t old_size, size_t size)
{
    Pool *pool = data;
    void *moved = NULL;
    if (!block)
        return size ? pool_take(pool, size) : NULL;
    if ((uintptr_t)block - (uintptr_t)pool->bytes >= POOL_BYTES) {
        int is_last = block == pool->L; /* lua_close frees the main thread after everything else */
        moved = pool->other(pool->other_data, block, old_size, size);
        if (is_last)
            free(pool);
        return moved;
    }
    if (size) {
        if (!(moved = pool_take(pool, size)))
            return NULL;
        memcpy(moved, block, size < old_size ? size : old_size);
    }
    pool_give(pool, block, old_size);
    return moved;
}

void pool_install(lua_State *L)
{
    Pool *pool = malloc(sizeof *pool);
    if (!pool)
        return;
    ASAN_POISON_MEMORY_REGION(pool->bytes, POOL_BYTES);
    pool->used = 0;
    memset(pool->unused, 0, sizeof pool->unused);
    pool->other = lua.getallocf(L, &pool->other_data);
    pool->L = L;
    lua.setallocf(L, pool_resize, pool);
}
