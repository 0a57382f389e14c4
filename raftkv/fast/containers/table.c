#include "table.h"
#include "integers.h"

/* ---------------------------------------------------------------- CRC-32, as in zlib, four bytes at a time */
static uint32_t crc32_tables[4][256];

void crc32_init(void)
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

inline uint32_t crc32_after(uint32_t before, const char *bytes, Py_ssize_t size)
{
    const uint8_t *at = (const uint8_t *)bytes, *end = at + size;
    uint32_t crc = ~before;
    for (; end - at >= 4; at += 4)
        crc = crc32_tables[3][(crc ^ at[0]) & 255] ^ crc32_tables[2][(crc >> 8 ^ at[1]) & 255] ^
              crc32_tables[1][(crc >> 16 ^ at[2]) & 255] ^ crc32_tables[0][crc >> 24 ^ at[3]];
    for (; at < end; at++)
        crc = crc >> 8 ^ crc32_tables[0][(crc ^ *at) & 255];
    return ~crc;
}

inline uint32_t crc32_of(Element name) { return crc32_after(0, name.at, name.size); }

/* ---------------------------------------------------------------- rows */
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

static inline uint64_t big_word(const uint8_t *at) { return (uint32_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3]; }

inline double row_score(const uint8_t *row)
{
    const uint8_t *value = row + encoded_size(row);
    uint64_t bits = 0;
    double score;
    if (value[0] >= 4) /* two loads that may overlap */
        bits = big_word(value + 1) << 32 | big_word(value + value[0] - 3) << (64 - 8 * value[0]);
    else
        for (int i = 0; i < value[0]; i++)
            bits |= (uint64_t)value[1 + i] << (56 - 8 * i);
    memcpy(&score, &bits, sizeof score);
    return score;
}

inline uint64_t score_key(double score)
{
    uint64_t bits = score_bits(score);
    return bits >> 63 ? ~bits : bits | 1ULL << 63;
}

static inline size_t integer_row_size(const Table *table) { return table->kind == HASH_TABLE ? 2 * table->width : table->width; }

inline const uint8_t *spelled_row(const Table *table, const uint8_t *row, uint8_t to[SPELLED_ROW_BYTES])
{
    if (!table->width)
        return row;
    spell_integer(to, integer_at(row, table->width));
    if (table->kind == HASH_TABLE)
        spell_integer(to + encoded_size(to), integer_at(row + table->width, table->width));
    return to;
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

inline Place table_find(const Table *table, Element name)
{
    Place place = {0};
    if (!table->is_indexed) {
        place.row = table->width ? find_integer(table->rows, table->size, table->width, integer_row_size(table), name) : find_packed(table, name);
        return place;
    }
    place.crc = crc32_of(name);
    place.rank = tree_search(&indexes_of(table)->by_name, place.crc, name, &place.entry);
    place.row = place.entry ? place.entry->row : NULL;
    return place;
}

size_t table_rank(const Table *table, uint64_t key, Element name)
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
/* Sort the lowest `wanted` rows, by binary insertion because rows often arrive in the order of their scores. */
static void sort_packed(const Table *table, const uint8_t **sorted, size_t wanted)
{
    uint64_t keys[PACKED_ROWS_MAX];
    const uint8_t *row = table->rows;
    for (size_t seen = 0; seen < table->count; seen++, row += row_size(table, row)) {
        uint64_t key = score_key(row_score(row));
        size_t count = Py_MIN(seen, wanted), low = count && keys[count - 1] < key ? count : 0, high = count;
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

void walk_between(Walk *walk, const Table *table, Order order, size_t rank, size_t stop)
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
        sort_packed(table, walk->sorted, stop);
    else if (!table->width)
        while (rank--)
            walk->row += row_size(table, walk->row);
}

inline const uint8_t *walk_next(Walk *walk)
{
    const uint8_t *row = walk->row;
    if (walk->table->is_indexed) {
        row = path_entry(&walk->path)->row;
        path_advance(&walk->path);
    } else if (walk->order == BY_SCORE) {
        row = walk->sorted[walk->rank++];
    } else if (walk->table->width) {
        row = spelled_row(walk->table, row + walk->rank++ * integer_row_size(walk->table), walk->spelled);
    } else {
        walk->row += row_size(walk->table, row);
    }
    return row;
}

/* ---------------------------------------------------------------- changes to an indexed table */
/* A row that is passed in is copied bytewise. If that succeeds, its references have moved to the table. */

TreeEntry *new_entry(uint32_t order, const uint8_t *row, size_t size)
{
    TreeEntry *entry = data_malloc(sizeof(TreeEntry) + size);
    if (!entry)
        return (TreeEntry *)PyErr_NoMemory();
    entry->order = order;
    memcpy(entry->row, row, size);
    return entry;
}

static void free_entry(Table *table, TreeEntry *entry)
{
    indexes_of(table)->entry_bytes -= entry_bytes(entry->row, row_size(table, entry->row));
    discard_entry(table, entry);
}

void renumber_entries(const Table *table)
{
    Indexes *indexes = indexes_of(table);
    if (table->kind != SET_TABLE && indexes->next_order != table->count && !is_journaled(table))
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
void table_clear(Table *table)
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

int index_rows(Table *table, const Table *source, int detach)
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

size_t table_memory(const Table *table)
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
int splice_rows(Table *table, size_t offset, size_t removed, const uint8_t *row, size_t size)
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

static inline int takes_integers(const Table *table, int is_new)
{
    return table->width ? table->count + is_new <= PACKED_ROWS_MAX : !table->count && !table->is_indexed;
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

/* Replace a row of a hash of integers, or add one if `row` is NULL. */
static int put_integer_pair(Table *table, uint8_t *row, const int64_t pair[2])
{
    if (row)
        memcpy(row, pair, 2 * sizeof *pair);
    else if (!splice_rows(table, table->size, 0, (const uint8_t *)pair, 2 * sizeof *pair))
        return 0;
    table->width = sizeof *pair;
    table->had_references = 0;
    table->count += !row;
    return 1;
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

static void record_row(Journal *journal, const Table *table, ChangeKind kind, const Place *place)
{
    const Indexes *indexes = indexes_of(table);
    Change change = {kind, .count = table->count};
    if (kind == WAS_REMOVED) {
        change.order = place->entry->order;
        change.index = table->kind == SET_TABLE ? change.order : (uint32_t)tree_rank_of(&indexes->by_order, place->entry);
    }
    if (kind != WAS_ADDED)
        journal_record(journal, change, decode_element(place->row), table->kind == SET_TABLE ? EMPTY_ELEMENT : row_value(place->row));
    else if (indexes->next_order < UINT32_MAX || table->kind == SET_TABLE)
        journal_record(journal, change, EMPTY_ELEMENT, EMPTY_ELEMENT);
    else
        journal_copy(journal, 0); /* renumbering cannot wait any longer */
}

int table_put_at(Table *table, Place place, Element name, Element value)
{
    uint8_t row[ROW_BYTES_MAX];
    size_t size;
    int64_t numbers[2];
    Journal *journal;
    int is_new = !place.row;
    if (!is_new && (table->kind == SET_TABLE || (table->kind == SCORE_TABLE && !compare_elements(row_value(place.row), value))))
        return 0;
    if (table->is_indexed && (journal = journal_for_change(table)))
        record_row(journal, table, is_new ? WAS_ADDED : WAS_REPLACED, &place);
    if (takes_integers(table, is_new)) {
        if (table->kind == SET_TABLE && is_integer(&(Arg){name.at, name.size}, numbers))
            return add_integer(table, numbers[0]) ? 1 : -1;
        if (table->kind == HASH_TABLE && is_long_integer(name, numbers) && is_long_integer(value, numbers + 1))
            return put_integer_pair(table, place.row, numbers) ? is_new : -1;
    }
    if (table->width)
        return convert_table(table, 0) ? table_put(table, name, value) : -1;
    if (!(size = encode_row(table, row, is_new ? name : decode_element(place.row), value)))
        return -1;
    table->had_references |= name.size > INLINE_MAX || value.size > INLINE_MAX;
    if (store_row(table, &place, row, size))
        return is_new;
    release_elements(row, size);
    return -1;
}

inline int table_put_score(Table *table, Place place, Element name, double score)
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
    if (!table->is_indexed || table->count > REPACKED_ROWS_MAX || indexes_of(table)->entry_bytes > PACKED_BYTES_MAX / 4 || is_journaled(table))
        return;
    PyErr_Fetch(&type, &value, &traceback);
    (void)convert_table(table, 0);
    PyErr_Restore(type, value, traceback);
}

void table_remove_at(Table *table, Place place)
{
    if (table->is_indexed) {
        Journal *journal = journal_for_change(table);
        if (journal)
            record_row(journal, table, WAS_REMOVED, &place);
        remove_entry(table, &place);
    } else if (table->width) {
        table->rows = remove_integers(table->rows, table->size, integer_row_size(table), place.row, table->kind == HASH_TABLE);
        table->size -= integer_row_size(table);
        table->width = table->size ? table->width : 0;
    } else {
        size_t size = row_size(table, place.row);
        (void)splice_rows(table, table->kind == SET_TABLE ? swap_with_last(table, place.row) : (size_t)(place.row - table->rows), size, NULL, 0);
    }
    table->count--;
    pack_if_small(table);
}

/* ---------------------------------------------------------------- undo */
/* Move the last row of an indexed table to where a removed row was. Return false if memory runs out. */
static int move_last_row(Table *table, const Change *removal)
{
    Tree *by_order = &indexes_of(table)->by_order;
    uint32_t last = table->count - 1;
    TreeEntry *entry;
    Path path;
    tree_seek(by_order, last, &path);
    entry = path_entry(&path);
    if (table->kind == SET_TABLE) {
        tree_seek(by_order, removal->index, &path);
        path_entry(&path)->order = last;
        tree_replace(by_order, last, path_entry(&path));
    } else if (tree_insert(by_order, removal->index, removal->order, entry)) {
        tree_remove(by_order, last + 1);
    } else {
        return 0;
    }
    entry->order = removal->order;
    tree_replace(by_order, removal->index, entry); /* this also updates the keys of the inner nodes */
    return 1;
}

int table_undo(Table *table, const Change *change)
{
    Walk walk;
    if (change->kind != WAS_ADDED) {
        if (table_put(table, element_of_bytes(change->name), element_of_bytes(change->value)) < 0 ||
            (change->kind == WAS_REMOVED && !move_last_row(table, change)))
            return 0;
        indexes_of(table)->next_order -= change->kind == WAS_REMOVED;
    } else if (table->count > change->count) {
        (void)table_remove(table, decode_element(row_at(&walk, table, BY_ORDER, change->count)));
        indexes_of(table)->next_order--;
    }
    return 1;
}
