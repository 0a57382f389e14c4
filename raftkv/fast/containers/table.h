/* The table behind hashes, sets and sorted sets: rows with unique names, in insertion order.
 *
 * A row is a name, followed by a value in a hash and by a score in a sorted set. When a set loses a row, its last row
 * takes the place. The order is replicated state; which form a table has is not.
 *
 * A small table is *packed*: its rows follow each other in one allocation, and every lookup scans them. In a set of
 * integers, and in a hash whose names and values are all long integers, they are numbers instead of strings (integers.h).
 * A large table is *indexed*: each row is a TreeEntry in two or three trees.
 * A change that fails for lack of memory changes nothing. */
#pragma once

#include "journal.h"
#include "tree.h"

enum {
    PACKED_ROWS_MAX = 512, /* of a hash, or a set of integers */
    PACKED_MEMBERS_MAX = 256,
    PACKED_SCORES_MAX = 128, /* a packed sorted set is sorted again for each query by rank */
    PACKED_BYTES_MAX = 32768, /* beyond this, rows are long enough that the trees add less than two thirds */
    REPACKED_ROWS_MAX = 64, /* a table that shrinks to this and to a quarter of PACKED_BYTES_MAX is packed again */
    ROW_BYTES_MAX = 2 * ENCODED_MAX,
    SPELLED_ROW_BYTES = 2 * LINE_MAX_BYTES,
    SCORE_BYTES = 8,
    TABLE_ROWS_MAX = INT32_MAX,
    NUMBERS_PER_ROW = 256, /* rows are renumbered once they have used up this many sequence numbers each */
};

typedef enum { HASH_TABLE, SET_TABLE, SCORE_TABLE } TableKind;

typedef struct {
    Tree by_name;  /* the key is the name's CRC-32, so this is also the order of HSCAN, SSCAN and ZSCAN */
    Tree by_order; /* the key is TreeEntry.order: the position in a set, otherwise a sequence number */
    Tree by_score;
    size_t entry_bytes;
    uint32_t next_order;
} Indexes;

typedef struct {
    PyObject_HEAD
    uint8_t *rows; /* or the Indexes */
    uint32_t count;
    uint16_t size; /* of the packed rows */
    uint8_t kind;
    uint8_t is_indexed : 1, had_references : 1; /* the latter never with a width */
    uint8_t is_queue : 1; /* a sorted set that is seldom ranked beyond its first rows, so it stays packed like a hash */
    uint8_t width : 4; /* the bytes per number of a table of integers, which is never empty; otherwise 0 */
} Table;

/* The result of a lookup, valid until the table changes. */
typedef struct {
    uint8_t *row; /* NULL if the name is missing; to be decoded only through spelled_row() */
    TreeEntry *entry; /* this and the rest only in an indexed table */
    size_t rank;
    uint32_t crc;
} Place;

static inline Indexes *indexes_of(const Table *table) { return (Indexes *)table->rows; }

static inline uint32_t packed_rows_max(const Table *table)
{
    return table->kind == HASH_TABLE || table->is_queue ? PACKED_ROWS_MAX : table->kind == SET_TABLE ? PACKED_MEMBERS_MAX : PACKED_SCORES_MAX;
}

/* ---------------------------------------------------------------- CRC-32, as in zlib, four bytes at a time */
void crc32_init(void);
uint32_t crc32_after(uint32_t before, const char *bytes, Py_ssize_t size);
uint32_t crc32_of(Element name);

/* ---------------------------------------------------------------- rows */
static inline size_t row_size(const Table *table, const uint8_t *row)
{
    size_t size = encoded_size(row);
    return table->kind == SET_TABLE ? size : size + encoded_size(row + size);
}

static inline Element row_value(const uint8_t *row) { return decode_element(row + encoded_size(row)); }

/* Return a stored row as encoded elements, which in a table of integers are written to `to`. */
const uint8_t *spelled_row(const Table *table, const uint8_t *row, uint8_t to[SPELLED_ROW_BYTES]);

double row_score(const uint8_t *row);

/* Return an integer that is ordered like the score. */
uint64_t score_key(double score);

/* ---------------------------------------------------------------- lookup */
Place table_find(const Table *table, Element name);

/* Return the number of rows of a sorted set before (key, name), where the key is from score_key(). */
size_t table_rank(const Table *table, uint64_t key, Element name);

/* ---------------------------------------------------------------- iteration */
typedef enum { BY_ORDER, BY_SCORE, BY_NAME /* only in an indexed table */ } Order;

/* A position in a table, valid until the table changes. */
typedef struct {
    const Table *table;
    Order order;
    const uint8_t *row;
    size_t rank;
    union {
        Path path;
        const uint8_t *sorted[PACKED_ROWS_MAX];
        uint8_t spelled[SPELLED_ROW_BYTES];
    };
} Walk;

/* Begin a walk that ends before the rank `stop`. */
void walk_between(Walk *walk, const Table *table, Order order, size_t rank, size_t stop);

static inline void walk_from(Walk *walk, const Table *table, Order order, size_t rank) { walk_between(walk, table, order, rank, table->count); }

/* Return the next row, which must exist. That of a set or hash is valid only until the next step. */
const uint8_t *walk_next(Walk *walk);

static inline const uint8_t *row_at(Walk *walk, const Table *table, Order order, size_t rank)
{
    walk_between(walk, table, order, rank, rank + 1);
    return walk_next(walk);
}

/* ---------------------------------------------------------------- changes to an indexed table */
static inline size_t entry_bytes(const uint8_t *row, size_t size)
{
    return block_bytes(sizeof(TreeEntry) + size) + referenced_bytes(row, size);
}

TreeEntry *new_entry(uint32_t order, const uint8_t *row, size_t size);

static inline void discard_entry(const Table *table, TreeEntry *entry)
{
    if (table->had_references)
        release_elements(entry->row, row_size(table, entry->row));
    data_free(entry);
}

static inline size_t rank_by_score(const Table *table, const uint8_t *row)
{
    return table_rank(table, score_key(row_score(row)), decode_element(row));
}

/* Make every entry's `order` its rank, which it always is in a set. Do nothing if the table is_journaled(). */
void renumber_entries(const Table *table);

/* ---------------------------------------------------------------- whole tables */
void table_clear(Table *table);

/* Make an empty table an indexed one with the rows of `source`. retain_elements() explains `detach`. Return false if
 * memory runs out. */
int index_rows(Table *table, const Table *source, int detach);

/* Return the bytes that a table occupies. This takes constant time, unless it is packed and has long strings. */
size_t table_memory(const Table *table);

/* ---------------------------------------------------------------- change */
int splice_rows(Table *table, size_t offset, size_t removed, const uint8_t *row, size_t size);

/* Add or update the row of `name`, which was looked up as `place`. A set ignores `value`. Return 1 if the row is new,
 * 0 if it is not, and -1 if memory runs out. */
int table_put_at(Table *table, Place place, Element name, Element value);

static inline int table_put(Table *table, Element name, Element value)
{
    return table_put_at(table, table_find(table, name), name, value);
}

int table_put_score(Table *table, Place place, Element name, double score);

/* Remove a row that exists. This cannot fail. */
void table_remove_at(Table *table, Place place);

/* Return whether the name had a row. */
static inline int table_remove(Table *table, Element name)
{
    Place place = table_find(table, name);
    if (place.row)
        table_remove_at(table, place);
    return place.row != NULL;
}

/* Undo the latest change that is not undone yet. Return false if memory runs out. */
int table_undo(Table *table, const Change *change);

/* ---------------------------------------------------------------- table_copy.c */
/* Fill an empty table. With `detach`, nothing of the source is written to; see retain_elements(). Return false on an
 * exception. */
int copy_rows(Table *copy, const Table *source, int detach);
