/* The encoding of the byte strings inside a container.
 *
 * A short string is its length byte and its bytes. A long one is the byte REFERENCE and a pointer to a bytes object,
 * so that an edit never moves it, and a reply that repeats it does not copy it. Encoded elements own their references. */
#pragma once

#include "../resp.h"
#include "slabs.h"

enum {
    INLINE_MAX = 254,
    REFERENCE = 255,
    ENCODED_MAX = 1 + INLINE_MAX,
    GRAIN = 16,       /* as in plain_accounting.py */
    POOLED_MAX = 512, /* likewise */
};

/* A string that is valid until its container or its argument changes. */
typedef struct {
    const char *at;
    Py_ssize_t size;
    PyObject *object; /* the bytes object that holds it, if there is one */
} Element;

static const Element EMPTY_ELEMENT = {"", 0, NULL};

static inline Element element_of_arg(const Arg *word) { return (Element){word->at, word->size, NULL}; }

static inline Element element_of_bytes(PyObject *bytes)
{
    return (Element){PyBytes_AS_STRING(bytes), PyBytes_GET_SIZE(bytes), bytes};
}

static inline PyObject *bytes_of_element(Element element)
{
    return element.object ? Py_NewRef(element.object) : PyBytes_FromStringAndSize(element.at, element.size);
}

static inline int put_bulk_element(Replies *replies, Element element) { return put_string(replies, element.at, element.size); }

/* Compare as bytes objects do. */
static inline int compare_elements(Element one, Element other)
{
    int order = one.at == other.at ? 0 : memcmp(one.at, other.at, Py_MIN(one.size, other.size));
    return order ? order : (one.size > other.size) - (one.size < other.size);
}

/* ---------------------------------------------------------------- sizes */
static inline size_t whole_grains(size_t bytes) { return (bytes + GRAIN - 1) / GRAIN; }

static inline size_t allocated_bytes(size_t asked) { return whole_grains(asked + (asked > POOLED_MAX ? 8 : 0)) * GRAIN; }

/* Return the memory of a block from data_malloc(), as in a node. */
static inline size_t block_bytes(size_t asked) { return asked > SLAB_BLOCK_MAX ? allocated_bytes(asked) : block_size(asked); }

/* Python shares the strings of up to one byte. */
static inline long long sized_string_bytes(Py_ssize_t size)
{
    return size < 2 ? 0 : (long long)allocated_bytes(size + offsetof(PyBytesObject, ob_sval) + 1);
}

static inline long long string_bytes(PyObject *string) { return sized_string_bytes(PyBytes_GET_SIZE(string)); }

/* ---------------------------------------------------------------- encoding */
static inline size_t encoded_size(const uint8_t *at) { return 1 + (*at == REFERENCE ? sizeof(PyObject *) : *at); }

static inline PyObject *reference_at(const uint8_t *at)
{
    PyObject *object;
    memcpy(&object, at + 1, sizeof object);
    return object;
}

static inline Element decode_element(const uint8_t *at)
{
    return *at == REFERENCE ? element_of_bytes(reference_at(at)) : (Element){(const char *)at + 1, *at, NULL};
}

/* Write at most ENCODED_MAX bytes. Return their number, or 0 if memory runs out. */
size_t encode_element(uint8_t *to, Element element);

/* ---------------------------------------------------------------- runs of encoded elements */
size_t referenced_bytes(const uint8_t *run, size_t size);

static inline void release_elements(const uint8_t *run, size_t size)
{
    for (size_t at = 0; at < size; at += encoded_size(run + at))
        if (run[at] == REFERENCE)
            Py_DECREF(reference_at(run + at));
}

/* Give a bytewise copy of a run its own references. With `detach`, the long strings are copied too, as far as memory
 * allows, so that no reference count of the original changes. */
void retain_elements(uint8_t *run, size_t size, int detach);

/* In an allocation of `size` bytes, replace the run of `removed` bytes at `offset` by the run `with`, whose references
 * move in. Return the allocation's new address. Only growth can fail: it returns NULL and changes nothing. */
void *splice_elements(void *block, size_t size, size_t offset, size_t removed, const uint8_t *with, size_t added);
