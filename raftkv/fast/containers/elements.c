#include "elements.h"

/* ---------------------------------------------------------------- encoding */
inline size_t encode_element(uint8_t *to, Element element)
{
    PyObject *object;
    if (element.size <= INLINE_MAX) {
        *to = (uint8_t)element.size;
        memcpy(to + 1, element.at, element.size);
        return 1 + element.size;
    }
    if (!(object = bytes_of_element(element)))
        return 0;
    *to = REFERENCE;
    memcpy(to + 1, &object, sizeof object);
    return 1 + sizeof object;
}

/* ---------------------------------------------------------------- runs of encoded elements */
inline size_t referenced_bytes(const uint8_t *run, size_t size)
{
    size_t total = 0;
    for (size_t at = 0; at < size; at += encoded_size(run + at))
        if (run[at] == REFERENCE)
            total += string_bytes(reference_at(run + at));
    return total;
}

void retain_elements(uint8_t *run, size_t size, int detach)
{
    for (size_t at = 0; at < size; at += encoded_size(run + at))
        if (run[at] == REFERENCE) {
            Element shared = decode_element(run + at);
            PyObject *own = detach ? PyBytes_FromStringAndSize(shared.at, shared.size) : NULL;
            if (detach && !own)
                PyErr_Clear();
            own = own ? own : Py_NewRef(shared.object);
            memcpy(run + at + 1, &own, sizeof own);
        }
}

inline void *splice_elements(void *block, size_t size, size_t offset, size_t removed, const uint8_t *with, size_t added)
{
    uint8_t *bytes = added > removed ? data_realloc(block, size - removed + added) : block, *shrunk;
    if (!bytes)
        return PyErr_NoMemory();
    release_elements(bytes + offset, removed);
    if (added != removed)
        memmove(bytes + offset + added, bytes + offset + removed, size - offset - removed);
    if (added)
        memcpy(bytes + offset, with, added);
    shrunk = added < removed ? data_realloc(bytes, size - removed + added) : NULL;
    return shrunk ? shrunk : bytes;
}
