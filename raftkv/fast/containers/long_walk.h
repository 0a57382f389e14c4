/* A walk over a known number of rows. It prefetches them, because those of a large table are scattered in memory. */
#pragma once

#include "table.h"

enum { ROWS_AHEAD = 16 };

typedef struct {
    Walk walk, ahead;
    size_t unfetched;
} LongWalk;

static inline void long_walk_from(LongWalk *walk, const Table *table, Order order, size_t start, size_t stop)
{
    walk_between(&walk->walk, table, order, start, stop);
    if ((walk->unfetched = table->is_indexed && stop > start + 2 * ROWS_AHEAD ? stop - start - ROWS_AHEAD : 0))
        walk_from(&walk->ahead, table, order, start + ROWS_AHEAD);
}

static inline const uint8_t *long_walk_next(LongWalk *walk)
{
    if (walk->unfetched) {
        walk->unfetched--;
        __builtin_prefetch(walk_next(&walk->ahead));
    }
    return walk_next(&walk->walk);
}
