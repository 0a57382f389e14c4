#include "slabs.h"
#include "../module.h"
#include <sys/mman.h>

enum {
    SLAB_BYTES = 16384,
    SLAB_GRAIN = 8,
    FINE_BLOCK_MAX = 512, /* up to here, every multiple of SLAB_GRAIN is a block size */
    SLABS_IDLE_MAX = 64, /* empty slabs that keep their memory, so that a steady load makes no system calls */
    REGION_BITS = 20,    /* slabs are cut from aligned regions, which are never unmapped */
    REGION_BYTES = 1 << REGION_BITS,
    SLABS_PER_REGION = REGION_BYTES / SLAB_BYTES,
    MAP_BITS = 14,       /* each of the two levels of the map of regions; with REGION_BITS they cover 48 bits */
};

typedef struct Slab {
    struct Slab *previous, *next; /* among the slabs of this block size that have room */
    void *freed;                  /* the last block freed, which starts with a pointer to the one before */
    uint16_t size, used;
    uint16_t untouched; /* the offset of the first block that was never handed out */
} Slab;

static struct {
    Slab *open[SLAB_BLOCK_MAX / SLAB_GRAIN + 1];
    Slab **empty; /* a stack with room for all slabs; only the top `idle` of them hold memory */
    size_t empty_count, idle, count;
    uint8_t *regions[1 << MAP_BITS]; /* bitmaps */
    int is_on;
} slabs;

/* ---------------------------------------------------------------- slabs */
static inline uint8_t **region_bitmap(uintptr_t region) { return &slabs.regions[region >> MAP_BITS]; }

static inline Slab *slab_of(const void *block)
{
    uintptr_t region = (uintptr_t)block >> REGION_BITS, bit = region & ((1 << MAP_BITS) - 1);
    const uint8_t *bitmap = region >> 2 * MAP_BITS ? NULL : *region_bitmap(region);
    return bitmap && bitmap[bit / 8] >> bit % 8 & 1 ? (Slab *)((uintptr_t)block & ~(uintptr_t)(SLAB_BYTES - 1)) : NULL;
}

/* Fill the empty stack with the slabs of a new region. Return false if memory runs out. */
static int add_region(void)
{
    char *mapped = mmap(NULL, 2 * REGION_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), *start;
    uintptr_t region = ((uintptr_t)mapped >> REGION_BITS) + 1, bit = region & ((1 << MAP_BITS) - 1);
    Slab **empty;
    if (mapped == MAP_FAILED)
        return 0;
    if ((empty = realloc(slabs.empty, (slabs.count + SLABS_PER_REGION) * sizeof(Slab *))))
        slabs.empty = empty;
    if (!empty || region >> 2 * MAP_BITS ||
        !(*region_bitmap(region) || (*region_bitmap(region) = calloc(1 << MAP_BITS >> 3, 1)))) {
        munmap(mapped, 2 * REGION_BYTES);
        return 0;
    }
    start = (char *)(region << REGION_BITS);
    munmap(mapped, start - mapped);
    if (start < mapped + REGION_BYTES)
        munmap(start + REGION_BYTES, mapped + REGION_BYTES - start);
#ifdef MADV_NOHUGEPAGE
    madvise(start, REGION_BYTES, MADV_NOHUGEPAGE); /* a huge page would take back the slabs that were returned */
#endif
    (*region_bitmap(region))[bit / 8] |= 1 << bit % 8;
    slabs.count += SLABS_PER_REGION;
    for (int number = SLABS_PER_REGION; number--;)
        slabs.empty[slabs.empty_count++] = (Slab *)(start + number * SLAB_BYTES);
    return 1;
}

static inline int is_full_slab(const Slab *slab) { return !slab->freed && slab->untouched + slab->size > SLAB_BYTES; }

static inline void open_slab(Slab *slab)
{
    Slab **first = &slabs.open[slab->size / SLAB_GRAIN];
    slab->previous = NULL;
    if ((slab->next = *first))
        slab->next->previous = slab;
    *first = slab;
}

static inline void close_slab(Slab *slab)
{
    *(slab->previous ? &slab->previous->next : &slabs.open[slab->size / SLAB_GRAIN]) = slab->next;
    if (slab->next)
        slab->next->previous = slab->previous;
}

static Slab *new_slab(size_t size)
{
    Slab *slab;
    if (!slabs.empty_count && !add_region())
        return NULL;
    slab = slabs.empty[--slabs.empty_count];
    slabs.idle -= slabs.idle > 0;
    *slab = (Slab){.size = (uint16_t)size, .untouched = sizeof(Slab)};
    open_slab(slab);
    return slab;
}

static void retire_slab(Slab *slab)
{
    close_slab(slab);
    slabs.empty[slabs.empty_count++] = slab;
    if (slabs.idle < SLABS_IDLE_MAX)
        slabs.idle++;
    else
        madvise(slabs.empty[slabs.empty_count - 1 - SLABS_IDLE_MAX], SLAB_BYTES, MADV_DONTNEED);
}

/* ---------------------------------------------------------------- blocks, which are aligned to SLAB_GRAIN */
inline size_t block_size(size_t size)
{
    const unsigned room = SLAB_BYTES - sizeof(Slab), rounded = (unsigned)(size + SLAB_GRAIN - 1) / SLAB_GRAIN * SLAB_GRAIN;
    return rounded <= FINE_BLOCK_MAX ? rounded : room / (room / rounded) / SLAB_GRAIN * SLAB_GRAIN;
}

inline void *data_malloc(size_t size)
{
    size_t rounded = size <= SLAB_BLOCK_MAX ? block_size(size) : 0;
    Slab *slab;
    void *block;
    if (!slabs.is_on || !rounded || !((slab = slabs.open[rounded / SLAB_GRAIN]) || (slab = new_slab(rounded))))
        return PyObject_Malloc(size);
    if ((block = slab->freed)) {
        slab->freed = *(void **)block;
    } else {
        block = (char *)slab + slab->untouched;
        slab->untouched += slab->size;
    }
    slab->used++;
    if (is_full_slab(slab))
        close_slab(slab);
    return block;
}

inline void data_free(void *block)
{
    Slab *slab = slab_of(block);
    if (!slab) {
        PyObject_Free(block);
        return;
    }
    if (is_full_slab(slab))
        open_slab(slab);
    *(void **)block = slab->freed;
    slab->freed = block;
    if (!--slab->used)
        retire_slab(slab);
}

inline void *data_realloc(void *block, size_t size)
{
    const Slab *slab = slab_of(block);
    void *moved;
    if (!slab)
        return block ? PyObject_Realloc(block, size) : data_malloc(size);
    if (size <= slab->size && 4 * size > 3 * (size_t)slab->size)
        return block;
    if ((moved = data_malloc(size))) {
        memcpy(moved, block, Py_MIN(size, slab->size));
        data_free(block);
    }
    return moved;
}

PyObject *data_object(PyTypeObject *type, Py_ssize_t Py_UNUSED(items))
{
    void *block = data_malloc(type->tp_basicsize);
    return block ? PyObject_Init(memset(block, 0, type->tp_basicsize), type) : PyErr_NoMemory();
}

PyObject *use_slabs(PyObject *Py_UNUSED(module), PyObject *wanted)
{
    slabs.is_on = wanted == Py_True && sysconf(_SC_PAGESIZE) <= SLAB_BYTES; /* a larger page cannot be returned in part */
    Py_RETURN_NONE;
}
