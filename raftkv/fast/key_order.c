#include "key_order.h"
#include "containers/table.h"

enum { UNINDEXED_MAX = 256, INDEXES = 32, CHAIN_ROWS = 8, AHEAD = 16 };
#define CHAIN_END UINT32_MAX
#define CRC_END ((uint64_t)1 << 32)

/* Rows in chains by the leading bits of their CRC-32. A link is a position plus 1. Holes stay in their chains. */
typedef struct {
    KeyTable *table;
    uint32_t *links; /* one per row, which is 0 if the row is in no chain; then the start of each chain */
    uint32_t used;   /* later rows were appended after the last search */
    int shift;
    uint64_t last_search;
} CrcIndex;

static CrcIndex indexes[INDEXES];
static uint64_t searches;

/* The table must have an index. */
static CrcIndex *index_of(const KeyTable *table)
{
    CrcIndex *index = indexes;
    while (index->table != table)
        index++;
    return index;
}

void forget_key_order(KeyTable *table)
{
    if (table->has_crc_index) {
        CrcIndex *index = index_of(table);
        PyMem_Free(index->links);
        *index = (CrcIndex){0};
        table->has_crc_index = 0;
    }
}

static inline uint32_t *chain_of(const CrcIndex *index, uint64_t crc) { return index->links + index->table->capacity + (crc >> index->shift); }

static void link_row(CrcIndex *index, uint32_t position)
{
    const Record *record = index->table->rows[position].record;
    if (record && !index->links[position]) {
        uint32_t *chain = chain_of(index, crc32_of(record_name(record)));
        index->links[position] = *chain ? *chain : CHAIN_END;
        *chain = position + 1;
    }
}

void restore_key_order(KeyTable *table, uint32_t position)
{
    if (table->has_crc_index)
        link_row(index_of(table), position);
}

/* Replace the least recently used index by an empty one. Return NULL if memory runs out. */
static CrcIndex *new_index(KeyTable *table)
{
    CrcIndex *index = indexes;
    for (int i = 1; i < INDEXES; i++)
        if (indexes[i].last_search < index->last_search)
            index = &indexes[i];
    if (index->table)
        forget_key_order(index->table);
    for (index->shift = 32; CRC_END >> index->shift < table->capacity / CHAIN_ROWS;)
        index->shift--;
    if (!(index->links = PyMem_Calloc(table->capacity + (CRC_END >> index->shift), sizeof(uint32_t))))
        return NULL;
    index->table = table;
    table->has_crc_index = 1;
    return index;
}

/* Return an index of all rows, or NULL if memory runs out. */
static CrcIndex *current_index(KeyTable *table)
{
    CrcIndex *index = table->has_crc_index ? index_of(table) : new_index(table);
    if (!index)
        return NULL;
    for (index->last_search = ++searches; index->used < table->used; index->used++) {
        if (index->used + AHEAD < table->used)
            __builtin_prefetch(table->rows[index->used + AHEAD].record);
        link_row(index, index->used);
    }
    return index;
}

/* Append the record's name if it is in the range. On an exception, the list becomes NULL. */
static void collect(PyObject **names, const Record *record, uint64_t low, uint64_t high)
{
    uint64_t crc = record ? crc32_of(record_name(record)) : high;
    if (low <= crc && crc < high) {
        PyObject *name = bytes_of_element(record_name(record));
        if (!name || PyList_Append(*names, name))
            Py_CLEAR(*names);
        Py_XDECREF(name);
    }
}

PyObject *keys_by_crc(KeyTable *table, uint64_t low, uint64_t high)
{
    PyObject *names = PyList_New(0);
    const CrcIndex *index;
    if (!names || low >= (high = Py_MIN(high, CRC_END)))
        return names;
    if (table->used > UNINDEXED_MAX && (index = current_index(table))) {
        for (const uint32_t *chain = chain_of(index, low); chain <= chain_of(index, high - 1); chain++)
            for (uint32_t link = *chain; names && link && link != CHAIN_END; link = index->links[link - 1])
                collect(&names, table->rows[link - 1].record, low, high);
    } else {
        for (uint32_t at = 0; names && at < table->used; at++)
            collect(&names, table->rows[at].record, low, high);
    }
    return names;
}
