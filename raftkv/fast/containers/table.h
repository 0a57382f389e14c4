/* The table behind hashes, sets and sorted sets: rows with unique names, in insertion order.
 *
 * A row is a name, followed by a value in a hash and by a score in a sorted set. When a set loses a row, its last row
 * takes the place. The order is replicated state; which form a table has is not.
 *
 * A small table is *packed*: its rows follow each other in one allocation, and every lookup scans them. In a set of
 * integers they are numbers instead of strings (integers.h). A large table is *indexed*: each row is a TreeEntry in two
 * or three trees. A change that fails for lack of memory changes nothing. */
#ifndef RAFTKV_TABLE_H
#define RAFTKV_TABLE_H

#include "integers.h"
#include "tree.h"

enum {
    PACKED_ROWS_MAX = 512, /* of a hash, or a set of integers */
    PACKED_MEMBERS_MAX = 256,
    PACKED_SCORES_MAX = 128, /* a packed sorted set is sorted again for each query by rank */
    PACKED_BYTES_MAX = 16384,
    REPACKED_ROWS_MAX = 64, /* a table that shrinks to this and to half of PACKED_BYTES_MAX is packed again */
    ROW_BYTES_MAX = 2 * ENCODED_MAX,
    SCORE_BYTES = 8,
    TABLE_ROWS_MAX = INT32_MAX,
    NUMBERS_PER_ROW = 256, /* rows are renumbered once they have used up this many sequence numbers each */
};

typedef enum { HASH_TABLE, SET_TABLE, SCORE_TABLE } TableKind;

typedef struct {
    Tree by_name;  /* the key is the name's CRC-32, so this is also the order of HSCAN and ZSCAN */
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
    uint8_t width : 4; /* the bytes per row of a set of integers, which is never empty; otherwise 0 */
} Table;

/* The result of a lookup, valid until the table changes. */
typedef struct {
    uint8_t *row; /* NULL if the name is missing; not to be decoded in a set */
    TreeEntry *entry; /* this and the rest only in an indexed table */
    size_t rank;
    uint32_t crc;
} Place;

static inline Indexes *indexes_of(const Table *table) { return (Indexes *)table->rows; }

/* ---------------------------------------------------------------- CRC-32, as in zlib, four bytes at a time */
static uint32_t crc32_tables[4][256];

static void crc32_init(void)
{
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int table = 0; table < 4; table++) {
            for (int bit = 0; bit < 8; bit++)
                crc = crc & 1 ? crc >> 1 ^ 0xEDB88320 : crc >> 1;
            crc32_tables[table][byte] = crc;
        }
    }
}

static inline uint32_t crc32_of(Element name)
{
    const uint8_t *at = (const uint8_t *)name.at, *end = at + name.size;
    uint32_t crc = UINT32_MAX;
    for (; end - at >= 4; at += 4)
        crc = crc32_tables[3][(crc ^ at[0]) & 255] ^ crc32_tables[2][(crc >> 8 ^ at[1]) & 255] ^
              crc32_tables[1][(crc >> 16 ^ at[2]) & 255] ^ crc32_tables[0][crc >> 24 ^ at[3]];
    for (; at < end; at++)
        crc = crc >> 8 ^ crc32_tables[0][(crc ^ *at) & 255];
    return ~crc;
}

/* ---------------------------------------------------------------- rows */
static inline size_t row_size(const Table *table, const uint8_t *row)
{
    size_t size = encoded_size(row);
    return table->kind == SET_TABLE ? size : size + encoded_size(row + size);
}

static inline Element row_value(const uint8_t *row) { return decode_element(row + encoded_size(row)); }

static inline uint64_t score_bits(double score)
{
    uint64_t bits;
    memcpy(&bits, &score, sizeof bits);
    return score == 0 ? 0 : bits; /* -0.0 is stored as 0.0 */
}

/* Encode a score as its big-endian bytes without trailing zeros, which leaves two to five bytes of most integers. */
static inline Element score_element(double score, char bytes[SCORE_BYTES])
{
    Py_ssize_t size = 0;
    for (uint64_t bits = score_bits(score); bits; bits <<= 8)
        bytes[size++] = (char)(bits >> 56);
    return (Element){bytes, size, NULL};
}

static inline double row_score(const uint8_t *row)
{
    const uint8_t *value = row + encoded_size(row);
    uint64_t bits = 0;
    double score;
    for (int i = 0; i < value[0]; i++)
        bits |= (uint64_t)value[1 + i] << (56 - 8 * i);
    memcpy(&score, &bits, sizeof score);
    return score;
}

/* Return an integer that is ordered like the score. */
static inline uint64_t score_key(double score)
{
    uint64_t bits = score_bits(score);
    return bits >> 63 ? ~bits : bits | 1ULL << 63;
}

/* Return the size of the row, or 0 if memory runs out. */
static inline size_t encode_row(const Table *table, uint8_t row[ROW_BYTES_MAX], Element name, Element value)
{
    size_t first = encode_element(row, name), second;
    if (!first || table->kind == SET_TABLE)
        return first;
    if (!(second = encode_element(row + first, value)))
        release_elements(row, first);
    return second ? first + second : 0;
}

/* ---------------------------------------------------------------- lookup */
static inline uint8_t *find_packed(const Table *table, Element name)
{
    uint8_t *row = table->rows, first = (uint8_t)Py_MIN(name.size, REFERENCE);
    for (uint32_t left = table->count; left; left--, row += row_size(table, row)) {
        if (*row != first)
            continue;
        if (first == REFERENCE) {
            Element held = decode_element(row);
            if (held.size == name.size && !compare_elements(held, name))
                return row;
        } else if (!first || (row[first] == (uint8_t)name.at[first - 1] && !memcmp(row + 1, name.at, first))) {
            return row; /* similar names tend to differ in their last byte */
        }
    }
    return NULL;
}

static inline Place table_find(const Table *table, Element name)
{
    Place place = {0};
    if (!table->is_indexed) {
        place.row = table->width ? find_integer(table->rows, table->size, table->width, name) : find_packed(table, name);
        return place;
    }
    place.crc = crc32_of(name);
    place.rank = tree_search(&indexes_of(table)->by_name, place.crc, name, &place.entry);
    place.row = place.entry ? place.entry->row : NULL;
    return place;
}

/* Return the number of rows of a sorted set before (key, name), where the key is from score_key(). */
static size_t table_rank(const Table *table, uint64_t key, Element name)
{
    const uint8_t *row = table->rows;
    size_t rank = 0;
    if (table->is_indexed)
        return tree_search(&indexes_of(table)->by_score, key, name, NULL);
    for (uint32_t left = table->count; left; left--, row += row_size(table, row)) {
        uint64_t own = score_key(row_score(row));
        rank += own < key || (own == key && compare_elements(decode_element(row), name) < 0);
    }
    return rank;
}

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
        const uint8_t *sorted[PACKED_SCORES_MAX];
        uint8_t spelled[LINE_MAX_BYTES];
    };
} Walk;

/* A binary insertion sort, because rows often arrive in the order of their scores. */
static void sort_packed(const Table *table, const uint8_t **sorted)
{
    uint64_t keys[PACKED_SCORES_MAX];
    const uint8_t *row = table->rows;
    for (size_t count = 0; count < table->count; count++, row += row_size(table, row)) {
        uint64_t key = score_key(row_score(row));
        size_t low = count && keys[count - 1] < key ? count : 0, high = count;
        while (low < high) {
            size_t middle = (low + high) / 2;
            if (keys[middle] != key ? keys[middle] < key : compare_elements(decode_element(sorted[middle]), decode_element(row)) < 0)
                low = middle + 1;
            else
                high = middle;
        }
        if (low < count) {
            memmove(keys + low + 1, keys + low, (count - low) * sizeof *keys);
            memmove(sorted + low + 1, sorted + low, (count - low) * sizeof *sorted);
        }
        keys[low] = key;
        sorted[low] = row;
    }
}

static void walk_from(Walk *walk, const Table *table, Order order, size_t rank)
{
    const Indexes *indexes = indexes_of(table);
    walk->table = table;
    walk->order = order;
    walk->row = table->rows;
    walk->rank = rank;
    if (rank >= table->count)
        walk->path = (Path){0};
    else if (table->is_indexed)
        tree_seek(order == BY_ORDER ? &indexes->by_order : order == BY_SCORE ? &indexes->by_score : &indexes->by_name, rank, &walk->path);
    else if (order == BY_SCORE)
        sort_packed(table, walk->sorted);
    else if (!table->width)
        while (rank--)
            walk->row += row_size(table, walk->row);
}

/* Return the next row, which must exist. That of a set is valid only until the next step. */
static inline const uint8_t *walk_next(Walk *walk)
{
    const uint8_t *row = walk->row;
    if (walk->table->is_indexed) {
        row = path_entry(&walk->path)->row;
        path_advance(&walk->path);
    } else if (walk->order == BY_SCORE) {
        row = walk->sorted[walk->rank++];
    } else if (walk->table->width) {
        row = spell_integer(walk->spelled, integer_at(row + walk->rank++ * walk->table->width, walk->table->width));
    } else {
        walk->row += row_size(walk->table, row);
    }
    return row;
}

static inline const uint8_t *row_at(Walk *walk, const Table *table, Order order, size_t rank)
{
    walk_from(walk, table, order, rank);
    return walk_next(walk);
}

/* ---------------------------------------------------------------- changes to an indexed table
 * A row that is passed in is copied bytewise. If that succeeds, its references have moved to the table. */
static inline size_t entry_bytes(const uint8_t *row, size_t size)
{
    return block_bytes(sizeof(TreeEntry) + size) + referenced_bytes(row, size);
}

static TreeEntry *new_entry(uint32_t order, const uint8_t *row, size_t size)
{
    TreeEntry *entry = data_malloc(sizeof(TreeEntry) + size);
    if (!entry)
        return (TreeEntry *)PyErr_NoMemory();
    entry->order = order;
    memcpy(entry->row, row, size);
    return entry;
}

static inline void discard_entry(const Table *table, TreeEntry *entry)
{
    if (table->had_references)
        release_elements(entry->row, row_size(table, entry->row));
    data_free(entry);
}

static void free_entry(Table *table, TreeEntry *entry)
{
    indexes_of(table)->entry_bytes -= entry_bytes(entry->row, row_size(table, entry->row));
    discard_entry(table, entry);
}

static inline size_t rank_by_score(const Table *table, const uint8_t *row)
{
    return table_rank(table, score_key(row_score(row)), decode_element(row));
}

/* Make every entry's `order` its rank, which it always is in a set. */
static void renumber_entries(const Table *table)
{
    Indexes *indexes = indexes_of(table);
    if (table->kind != SET_TABLE && indexes->next_order != table->count)
        indexes->next_order = renumber_subtree(indexes->by_order.root, 0);
}

static TreeEntry *add_entry(Table *table, const Place *place, const uint8_t *row, size_t size)
{
    Indexes *indexes = indexes_of(table);
    TreeEntry *entry;
    if (indexes->next_order == UINT32_MAX || indexes->next_order / NUMBERS_PER_ROW > table->count)
        renumber_entries(table);
    entry = new_entry(table->kind == SET_TABLE ? table->count : indexes->next_order, row, size);
    if (entry && tree_insert(&indexes->by_name, place->rank, place->crc, entry)) {
        if (tree_insert(&indexes->by_order, table->count, entry->order, entry)) {
            if (table->kind != SCORE_TABLE || tree_insert(&indexes->by_score, rank_by_score(table, row), score_key(row_score(row)), entry)) {
                indexes->entry_bytes += entry_bytes(row, size);
                indexes->next_order++;
                table->count++;
                return entry;
            }
            tree_remove(&indexes->by_order, table->count);
        }
        tree_remove(&indexes->by_name, place->rank);
    }
    data_free(entry);
    return NULL;
}

static int replace_entry(Table *table, const Place *place, const uint8_t *row, size_t size)
{
    Indexes *indexes = indexes_of(table);
    TreeEntry *entry;
    if (table->kind == HASH_TABLE && size == row_size(table, place->row)) {
        indexes->entry_bytes += referenced_bytes(row, size) - referenced_bytes(place->row, size);
        release_elements(place->row, size);
        memcpy(place->row, row, size);
        return 1;
    }
    if (!(entry = new_entry(place->entry->order, row, size)))
        return 0;
    if (table->kind == SCORE_TABLE) {
        size_t from = rank_by_score(table, place->row), to = rank_by_score(table, row);
        if (!tree_insert(&indexes->by_score, to, score_key(row_score(row)), entry)) {
            data_free(entry);
            return 0;
        }
        tree_remove(&indexes->by_score, from + (to <= from));
    }
    tree_replace(&indexes->by_order, tree_rank_of(&indexes->by_order, place->entry), entry);
    tree_replace(&indexes->by_name, place->rank, entry);
    indexes->entry_bytes += entry_bytes(row, size);
    free_entry(table, place->entry);
    return 1;
}

static void remove_entry(Table *table, const Place *place)
{
    Indexes *indexes = indexes_of(table);
    size_t rank = table->count - 1;
    if (table->kind == SET_TABLE) {
        Path last;
        tree_seek(&indexes->by_order, rank, &last);
        path_entry(&last)->order = place->entry->order;
        tree_replace(&indexes->by_order, place->entry->order, path_entry(&last));
    } else {
        rank = tree_rank_of(&indexes->by_order, place->entry);
    }
    tree_remove(&indexes->by_order, rank);
    if (table->kind == SCORE_TABLE)
        tree_remove(&indexes->by_score, rank_by_score(table, place->row));
    tree_remove(&indexes->by_name, place->rank);
    free_entry(table, place->entry);
}

/* ---------------------------------------------------------------- whole tables */
static void table_clear(Table *table)
{
    Indexes *indexes = indexes_of(table);
    if (table->is_indexed) {
        Path path;
        if (table->count)
            tree_seek(&indexes->by_order, 0, &path);
        for (uint32_t left = table->count; left; left--, path_advance(&path))
            discard_entry(table, path_entry(&path));
        free_subtree(indexes->by_name.root);
        free_subtree(indexes->by_order.root);
        free_subtree(indexes->by_score.root);
    } else if (table->had_references) {
        release_elements(table->rows, table->size);
    }
    data_free(table->rows);
    table->rows = NULL;
    table->count = table->size = table->is_indexed = table->width = 0;
}

/* Make an empty table an indexed one with the rows of `source`. retain_elements() explains `detach`. Return false if
 * memory runs out. */
static int index_rows(Table *table, const Table *source, int detach)
{
    Walk walk;
    if (!(table->rows = PyObject_Calloc(1, sizeof(Indexes))))
        return (PyErr_NoMemory(), 0);
    indexes_of(table)->by_name.key_bytes = sizeof(uint32_t);
    indexes_of(table)->by_score.key_bytes = sizeof(uint64_t);
    table->is_indexed = 1;
    table->had_references = source->had_references;
    for (walk_from(&walk, source, BY_ORDER, 0); table->count < source->count;) {
        const uint8_t *row = walk_next(&walk);
        Place place = table_find(table, decode_element(row));
        size_t size = row_size(table, row);
        TreeEntry *entry = add_entry(table, &place, row, size);
        if (!entry)
            return 0;
        retain_elements(entry->row, size, detach);
    }
    return 1;
}

/* Return the bytes that a table occupies. This takes constant time, unless it is packed and has long strings. */
static inline size_t table_memory(const Table *table)
{
    const Indexes *indexes = indexes_of(table);
    size_t size = allocated_bytes(Py_TYPE(table)->tp_basicsize);
    if (!table->is_indexed)
        size += block_bytes(table->size) + (table->had_references ? referenced_bytes(table->rows, table->size) : 0);
    else
        size += sizeof *indexes + indexes->entry_bytes + indexes->by_name.bytes + indexes->by_order.bytes + indexes->by_score.bytes;
    return whole_grains(size) * GRAIN;
}

/* ---------------------------------------------------------------- change */
static int splice_rows(Table *table, size_t offset, size_t removed, const uint8_t *row, size_t size)
{
    uint8_t *rows = splice_elements(table->rows, table->size, offset, removed, row, size);
    if (rows) {
        table->rows = rows;
        table->size = (uint16_t)(table->size - removed + size);
    }
    return rows != NULL;
}

/* Append the rows of `source` to an empty table, as packed strings. They must fit. Return false if memory runs out. */
static int pack_rows(Table *table, const Table *source)
{
    Walk walk;
    table->had_references = source->had_references;
    for (walk_from(&walk, source, BY_ORDER, 0); table->count < source->count; table->count++) {
        const uint8_t *row = walk_next(&walk);
        size_t size = row_size(table, row);
        if (!splice_rows(table, table->size, 0, row, size))
            return 0;
        retain_elements(table->rows + table->size - size, size, 0);
    }
    return 1;
}

/* Give a table the indexed form, or that of packed strings. Return false if memory runs out. */
static int convert_table(Table *table, int to_indexed)
{
    Table converted = {.kind = table->kind};
    if (!(to_indexed ? index_rows(&converted, table, 0) : pack_rows(&converted, table))) {
        table_clear(&converted);
        return 0;
    }
    table_clear(table);
    table->rows = converted.rows;
    table->count = converted.count;
    table->size = converted.size;
    table->is_indexed = converted.is_indexed;
    return 1;
}

static inline uint32_t packed_rows_max(const Table *table)
{
    return table->kind == HASH_TABLE ? PACKED_ROWS_MAX : table->kind == SET_TABLE ? PACKED_MEMBERS_MAX : PACKED_SCORES_MAX;
}

static inline int takes_integer(const Table *table)
{
    return table->width ? table->count < PACKED_ROWS_MAX : table->kind == SET_TABLE && !table->count && !table->is_indexed;
}

static int add_integer(Table *table, int64_t number)
{
    int width = Py_MAX(width_of(number), (int)table->width);
    uint8_t *rows = append_integer(table->rows, table->count, table->width, width, number);
    if (rows) {
        table->rows = rows;
        table->width = width;
        table->had_references = 0;
        table->size = (uint16_t)(++table->count * width);
    }
    return rows != NULL;
}

static int store_row(Table *table, Place *place, const uint8_t *row, size_t size)
{
    if (!table->is_indexed) {
        size_t removed = place->row ? row_size(table, place->row) : 0;
        size_t offset = place->row ? (size_t)(place->row - table->rows) : table->size;
        uint32_t count = table->count + !place->row;
        if (count <= packed_rows_max(table) && table->size - removed + size <= PACKED_BYTES_MAX) {
            if (!splice_rows(table, offset, removed, row, size))
                return 0;
            table->count = count;
            return 1;
        }
        if (!convert_table(table, 1))
            return 0;
        *place = table_find(table, decode_element(row));
    }
    if (place->row)
        return replace_entry(table, place, row, size);
    return (table->count < TABLE_ROWS_MAX ? add_entry(table, place, row, size) : (TreeEntry *)PyErr_NoMemory()) != NULL;
}

/* Add or update the row of `name`, which was looked up as `place`. A set ignores `value`. Return 1 if the row is new,
 * 0 if it is not, and -1 if memory runs out. */
static int table_put_at(Table *table, Place place, Element name, Element value)
{
    uint8_t row[ROW_BYTES_MAX];
    size_t size;
    int64_t number;
    int is_new = !place.row;
    if (!is_new && (table->kind == SET_TABLE || (table->kind == SCORE_TABLE && !compare_elements(row_value(place.row), value))))
        return 0;
    if (takes_integer(table) && is_integer(&(Arg){name.at, name.size}, &number))
        return add_integer(table, number) ? 1 : -1;
    if ((table->width && !convert_table(table, 0)) || !(size = encode_row(table, row, is_new ? name : decode_element(place.row), value)))
        return -1;
    table->had_references |= name.size > INLINE_MAX || value.size > INLINE_MAX;
    if (store_row(table, &place, row, size))
        return is_new;
    release_elements(row, size);
    return -1;
}

static inline int table_put(Table *table, Element name, Element value)
{
    return table_put_at(table, table_find(table, name), name, value);
}

static inline int table_put_score(Table *table, Place place, Element name, double score)
{
    char bytes[SCORE_BYTES];
    return table_put_at(table, place, name, score_element(score, bytes));
}

/* Exchange a row of a packed set with the last row. Return its new offset. */
static size_t swap_with_last(Table *table, uint8_t *row)
{
    uint8_t one[ENCODED_MAX], other[ENCODED_MAX], *last = row;
    size_t size = encoded_size(row), last_size;
    while (last + (last_size = encoded_size(last)) < table->rows + table->size)
        last += last_size;
    if (last != row) {
        memcpy(one, row, size);
        memcpy(other, last, last_size);
        memmove(row + last_size, row + size, last - row - size);
        memcpy(row, other, last_size);
        memcpy(table->rows + table->size - size, one, size);
    }
    return table->size - size;
}

/* If memory runs out, the table stays indexed. A pending exception stays as it is. */
static void pack_if_small(Table *table)
{
    PyObject *type, *value, *traceback;
    if (!table->is_indexed || table->count > REPACKED_ROWS_MAX || indexes_of(table)->entry_bytes > PACKED_BYTES_MAX / 2)
        return;
    PyErr_Fetch(&type, &value, &traceback);
    (void)convert_table(table, 0);
    PyErr_Restore(type, value, traceback);
}

/* Remove a row that exists. This cannot fail. */
static void table_remove_at(Table *table, Place place)
{
    if (table->is_indexed) {
        remove_entry(table, &place);
    } else if (table->width) {
        table->rows = remove_integer(table->rows, table->size, table->width, place.row);
        table->size -= table->width;
        table->width = table->size ? table->width : 0;
    } else {
        size_t size = row_size(table, place.row);
        (void)splice_rows(table, table->kind == SET_TABLE ? swap_with_last(table, place.row) : (size_t)(place.row - table->rows), size, NULL, 0);
    }
    table->count--;
    pack_if_small(table);
}

/* Return whether the name had a row. */
static inline int table_remove(Table *table, Element name)
{
    Place place = table_find(table, name);
    if (place.row)
        table_remove_at(table, place);
    return place.row != NULL;
}

#endif
