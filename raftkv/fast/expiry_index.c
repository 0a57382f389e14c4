#include "expiry_index.h"
#include "ledger.h"

enum { BLOCK_ITEMS = 128, PAGE_STEP_BYTES = 128, ITEM_BYTES_MAX = sizeof(long long) + ENCODED_MAX };

typedef struct {
    uint32_t holders; /* the blocks that use this page */
    uint16_t count, room;
    uint16_t starts[BLOCK_ITEMS + 1]; /* the offset of each item, and of their end */
    uint8_t bytes[];
} ExpiryPage;

struct ExpiryBlock {
    ExpiryPage *page;  /* never empty */
    long long last_ms; /* a copy of the last deadline, so that the search for a block reads few pages */
};

/* ---------------------------------------------------------------- pages */
static inline long long page_deadline(const ExpiryPage *page, int position)
{
    long long at_ms;
    memcpy(&at_ms, page->bytes + page->starts[position], sizeof at_ms);
    return at_ms;
}

static inline const uint8_t *page_key(const ExpiryPage *page, int position) { return page->bytes + page->starts[position] + sizeof(long long); }

static inline size_t page_size(const ExpiryPage *page) { return page->starts[page->count]; }

static inline size_t page_room_for(size_t size) { return (size + PAGE_STEP_BYTES - 1) / PAGE_STEP_BYTES * PAGE_STEP_BYTES; }

/* Append items of another page, with references of their own, to a page that has room for them. */
static void page_extend(ExpiryPage *page, const ExpiryPage *from, int start, int stop)
{
    size_t end = page_size(page);
    memcpy(page->bytes + end, from->bytes + from->starts[start], from->starts[stop] - from->starts[start]);
    for (int i = start; i < stop; i++) {
        page->starts[++page->count] = (uint16_t)(end + from->starts[i + 1] - from->starts[start]);
        if (*page_key(from, i) == REFERENCE)
            Py_INCREF(reference_at(page_key(from, i)));
    }
}

/* Return a new page with some items of `from`, which may be NULL, and room for `more` bytes; NULL if memory runs out. */
static ExpiryPage *page_new(const ExpiryPage *from, int start, int stop, size_t more)
{
    size_t room = page_room_for((from ? from->starts[stop] - from->starts[start] : 0) + more);
    ExpiryPage *page = PyMem_Malloc(sizeof(ExpiryPage) + room);
    if (!page)
        return NULL;
    page->holders = 1;
    page->count = page->starts[0] = 0;
    page->room = (uint16_t)room;
    if (from)
        page_extend(page, from, start, stop);
    return page;
}

static void page_release(ExpiryPage *page)
{
    if (--page->holders)
        return;
    for (int i = 0; i < page->count; i++)
        release_elements(page_key(page, i), 1);
    PyMem_Free(page);
}

/* ---------------------------------------------------------------- search */
static inline int expiry_compare(const ExpiryPage *page, int position, long long at_ms, Element key)
{
    long long found_ms = page_deadline(page, position);
    return found_ms != at_ms ? (found_ms < at_ms ? -1 : 1) : compare_elements(decode_element(page_key(page, position)), key);
}

/* Find the block and position where an item is or belongs, and return whether it is present. There must be a block. */
static int expiry_find(const ExpiryIndex *self, long long at_ms, Element key, Py_ssize_t *number, int *position)
{
    Py_ssize_t low = 0, high = self->count - 1;
    const ExpiryPage *page;
    while (low < high) {
        Py_ssize_t middle = (low + high) / 2;
        const ExpiryBlock *block = &self->blocks[middle];
        if (block->last_ms != at_ms ? block->last_ms < at_ms : expiry_compare(block->page, block->page->count - 1, at_ms, key) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    *number = low;
    page = self->blocks[low].page;
    for (low = 0, high = page->count; low < high;) {
        int middle = (int)(low + high) / 2, order = expiry_compare(page, middle, at_ms, key);
        if (!order) {
            *position = middle;
            return 1;
        }
        if (order < 0)
            low = middle + 1;
        else
            high = middle;
    }
    *position = (int)low;
    return 0;
}

/* ---------------------------------------------------------------- blocks */
/* These return false, changing nothing, when there is no memory. */
static inline void expiry_block_changed(ExpiryBlock *block) { block->last_ms = page_deadline(block->page, block->page->count - 1); }

/* Make a block's page ready to be changed, with room for `more` bytes and not much besides. */
static inline int expiry_block_own(ExpiryBlock *block, size_t more)
{
    ExpiryPage *page = block->page;
    size_t needed = page_size(page) + more;
    if (page->holders == 1 && needed <= page->room && page->room <= 2 * (needed + PAGE_STEP_BYTES))
        return 1;
    if (page->holders > 1) {
        if (!(page = page_new(page, 0, page->count, more)))
            return 0;
        page_release(block->page);
    } else if ((page = PyMem_Realloc(page, sizeof(ExpiryPage) + page_room_for(needed))))
        page->room = (uint16_t)page_room_for(needed);
    else
        return 0;
    block->page = page;
    return 1;
}

/* Insert a block for a page, which may be NULL. On failure the page is released. */
static int expiry_block_insert(ExpiryIndex *self, Py_ssize_t number, ExpiryPage *page)
{
    if (!page)
        return 0;
    if (self->count == self->room) {
        Py_ssize_t room = 2 * self->room + 1;
        ExpiryBlock *blocks = PyMem_Realloc(self->blocks, room * sizeof(ExpiryBlock));
        if (!blocks) {
            page_release(page);
            return 0;
        }
        self->blocks = blocks;
        self->room = room;
    }
    memmove(&self->blocks[number + 1], &self->blocks[number], (self->count++ - number) * sizeof(ExpiryBlock));
    self->blocks[number] = (ExpiryBlock){.page = page};
    return 1;
}

/* Remove a block with its items. The caller updates the size. */
static void expiry_block_remove(ExpiryIndex *self, Py_ssize_t number)
{
    page_release(self->blocks[number].page);
    memmove(&self->blocks[number], &self->blocks[number + 1], (--self->count - number) * sizeof(ExpiryBlock));
}

static int expiry_block_split(ExpiryIndex *self, Py_ssize_t number)
{
    ExpiryPage *full = self->blocks[number].page, *first = page_new(full, 0, BLOCK_ITEMS / 2, 0);
    if (!first)
        return 0;
    if (!expiry_block_insert(self, number + 1, page_new(full, BLOCK_ITEMS / 2, BLOCK_ITEMS, 0))) {
        page_release(first);
        return 0;
    }
    page_release(full);
    self->blocks[number].page = first;
    expiry_block_changed(&self->blocks[number]);
    expiry_block_changed(&self->blocks[number + 1]);
    return 1;
}

/* Join a block with the next one if together they fill at most half a block: memory stays proportional to the size. */
static void expiry_block_merge(ExpiryIndex *self, Py_ssize_t number)
{
    ExpiryBlock *block;
    if (number < 0 || number + 1 >= self->count)
        return;
    block = &self->blocks[number];
    if (block[0].page->count + block[1].page->count > BLOCK_ITEMS / 2 || !expiry_block_own(block, page_size(block[1].page)))
        return;
    page_extend(block->page, block[1].page, 0, block[1].page->count);
    expiry_block_changed(block);
    expiry_block_remove(self, number + 1);
}

/* ---------------------------------------------------------------- change */
/* Make room for `size` bytes at a position, which moves if its block is split. */
static int expiry_make_room(ExpiryIndex *self, Py_ssize_t *number, int *position, size_t size)
{
    if (!self->count)
        return expiry_block_insert(self, 0, page_new(NULL, 0, 0, size));
    if (self->blocks[*number].page->count == BLOCK_ITEMS) {
        if (!expiry_block_split(self, *number))
            return 0;
        if (*position >= BLOCK_ITEMS / 2) {
            ++*number;
            *position -= BLOCK_ITEMS / 2;
        }
    }
    return expiry_block_own(&self->blocks[*number], size);
}

int expiry_add(ExpiryIndex *self, long long at_ms, Element key)
{
    uint8_t item[ITEM_BYTES_MAX];
    Py_ssize_t number = 0;
    int position = 0;
    size_t size, start;
    ExpiryPage *page;
    if (self->count && expiry_find(self, at_ms, key, &number, &position))
        return 1;
    memcpy(item, &at_ms, sizeof at_ms);
    if (!(size = encode_element(item + sizeof at_ms, key)))
        return 0;
    size += sizeof at_ms;
    if (!expiry_make_room(self, &number, &position, size)) {
        release_elements(item + sizeof at_ms, 1);
        PyErr_NoMemory();
        return 0;
    }
    page = self->blocks[number].page;
    start = page->starts[position];
    memmove(page->bytes + start + size, page->bytes + start, page_size(page) - start);
    memcpy(page->bytes + start, item, size);
    for (int i = page->count++; i >= position; i--)
        page->starts[i + 1] = (uint16_t)(page->starts[i] + size);
    expiry_block_changed(&self->blocks[number]);
    self->size++;
    return 1;
}

static int expiry_remove_at(ExpiryIndex *self, Py_ssize_t number, int position)
{
    ExpiryBlock *block = &self->blocks[number];
    if (block->page->count == 1) {
        expiry_block_remove(self, number);
    } else if (expiry_block_own(block, 0)) {
        ExpiryPage *page = block->page;
        size_t start = page->starts[position], end = page->starts[position + 1];
        release_elements(page_key(page, position), 1);
        memmove(page->bytes + start, page->bytes + end, page_size(page) - end);
        for (int i = position + 1, count = page->count--; i < count; i++)
            page->starts[i] = (uint16_t)(page->starts[i + 1] - (end - start));
        expiry_block_changed(block);
        expiry_block_merge(self, number);
    } else {
        PyErr_NoMemory();
        return 0;
    }
    self->size--;
    expiry_block_merge(self, number - 1);
    return 1;
}

int expiry_discard(ExpiryIndex *self, long long at_ms, Element key)
{
    Py_ssize_t number;
    int position;
    return !self->count || !expiry_find(self, at_ms, key, &number, &position) || expiry_remove_at(self, number, position);
}

static int expiry_truncate(ExpiryIndex *self, Py_ssize_t size)
{
    while (self->count && self->size > size) {
        Py_ssize_t number = self->count - 1;
        int count = self->blocks[number].page->count;
        if (self->size - count >= size) {
            self->size -= count;
            expiry_block_remove(self, number);
        } else if (!expiry_remove_at(self, number, count - 1))
            return 0;
    }
    return 1;
}

/* ---------------------------------------------------------------- methods */
static int expiry_arguments(PyObject *const *args, Py_ssize_t nargs, long long *at_ms)
{
    if (nargs != 2) {
        PyErr_SetString(PyExc_TypeError, "a deadline and a key are needed");
        return 0;
    }
    *at_ms = PyLong_AsLongLong(args[0]);
    return !PyErr_Occurred() && is_string(args[1]);
}

static PyObject *ExpiryIndex_add(ExpiryIndex *self, PyObject *const *args, Py_ssize_t nargs)
{
    long long at_ms;
    if (!expiry_arguments(args, nargs, &at_ms) || !expiry_add(self, at_ms, element_of_bytes(args[1])))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *ExpiryIndex_discard(ExpiryIndex *self, PyObject *const *args, Py_ssize_t nargs)
{
    long long at_ms;
    if (!expiry_arguments(args, nargs, &at_ms))
        return NULL;
    if (!expiry_discard(self, at_ms, element_of_bytes(args[1])))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *ExpiryIndex_first_ms(ExpiryIndex *self, PyObject *Py_UNUSED(args))
{
    if (!self->count)
        Py_RETURN_NONE;
    return PyLong_FromLongLong(page_deadline(self->blocks[0].page, 0));
}

static PyObject *ExpiryIndex_due(ExpiryIndex *self, PyObject *args)
{
    PyObject *now, *keys;
    Py_ssize_t limit;
    long long now_ms;
    int beyond;
    if (!PyArg_ParseTuple(args, "O!n", &PyLong_Type, &now, &limit) || !(keys = PyList_New(0)))
        return NULL;
    now_ms = PyLong_AsLongLongAndOverflow(now, &beyond); /* a log entry's unsigned timestamp may overflow */
    if (beyond)
        now_ms = beyond > 0 ? LLONG_MAX : LLONG_MIN;
    for (Py_ssize_t number = 0; number < self->count; number++) {
        const ExpiryPage *page = self->blocks[number].page;
        for (int i = 0; i < page->count; i++) {
            PyObject *key;
            if (page_deadline(page, i) > now_ms || PyList_GET_SIZE(keys) >= limit)
                return keys;
            if (!(key = bytes_of_element(decode_element(page_key(page, i)))) || PyList_Append(keys, key))
                Py_CLEAR(keys);
            Py_XDECREF(key);
            if (!keys)
                return NULL;
        }
    }
    return keys;
}

static PyObject *ExpiryIndex_key_at(ExpiryIndex *self, PyObject *given)
{
    double share = PyFloat_AsDouble(given), place;
    const ExpiryPage *page;
    Py_ssize_t number;
    if (PyErr_Occurred())
        return NULL;
    if (!self->count || !(share >= 0 && share < 1)) {
        PyErr_SetString(PyExc_IndexError, "the index has no such position");
        return NULL;
    }
    place = share * (double)self->count;
    number = Py_MIN((Py_ssize_t)place, self->count - 1);
    page = self->blocks[number].page;
    place = (place - (double)number) * page->count;
    return bytes_of_element(decode_element(page_key(page, Py_MIN((int)place, page->count - 1))));
}

static PyObject *ExpiryIndex_truncate(ExpiryIndex *self, PyObject *given)
{
    Py_ssize_t size = PyLong_AsSsize_t(given);
    if (PyErr_Occurred() || !expiry_truncate(self, size))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *ExpiryIndex_copy(ExpiryIndex *self, PyObject *Py_UNUSED(args))
{
    ExpiryIndex *copy = (ExpiryIndex *)PyType_GenericAlloc(Py_TYPE(self), 0);
    if (!copy || !self->count)
        return (PyObject *)copy;
    if (!(copy->blocks = PyMem_Malloc(self->count * sizeof(ExpiryBlock)))) {
        Py_DECREF(copy);
        return PyErr_NoMemory();
    }
    memcpy(copy->blocks, self->blocks, self->count * sizeof(ExpiryBlock));
    copy->count = copy->room = self->count;
    copy->size = self->size;
    for (Py_ssize_t number = 0; number < self->count; number++)
        self->blocks[number].page->holders++;
    return (PyObject *)copy;
}

static Py_ssize_t ExpiryIndex_length(ExpiryIndex *self) { return self->size; }

static void ExpiryIndex_dealloc(ExpiryIndex *self)
{
    (void)expiry_truncate(self, 0); /* removes whole blocks, which cannot fail */
    PyMem_Free(self->blocks);
    Py_TYPE(self)->tp_free(self);
}

#define EXPIRY_METHOD(name, flags) {#name, (PyCFunction)(void (*)(void))ExpiryIndex_##name, flags, NULL}

static PyMethodDef EXPIRY_METHODS[] = {
    EXPIRY_METHOD(add, METH_FASTCALL),
    EXPIRY_METHOD(discard, METH_FASTCALL),
    EXPIRY_METHOD(first_ms, METH_NOARGS),
    EXPIRY_METHOD(due, METH_VARARGS),
    EXPIRY_METHOD(key_at, METH_O),
    EXPIRY_METHOD(truncate, METH_O),
    EXPIRY_METHOD(copy, METH_NOARGS),
    {NULL, NULL, 0, NULL},
};

static PySequenceMethods EXPIRY_LENGTH = {.sq_length = (lenfunc)ExpiryIndex_length};

PyTypeObject ExpiryIndexType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftkv.fast.ExpiryIndex",
    .tp_basicsize = sizeof(ExpiryIndex),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = PyType_GenericNew,
    .tp_dealloc = (destructor)ExpiryIndex_dealloc,
    .tp_methods = EXPIRY_METHODS,
    .tp_as_sequence = &EXPIRY_LENGTH,
};
