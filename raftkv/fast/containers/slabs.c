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

/* ---------------------------------------------------------------- AddressSanitizer */
/* To the sanitizer a region is one valid mapping, so all but the headers and the requested bytes are poisoned. A redzone
 * keeps an overflow from landing in the next block, and a quarantine keeps a freed block from being reused at once. */
#ifdef __SANITIZE_ADDRESS__
enum { REDZONE_BYTES = 16, QUARANTINE_BLOCKS = 4096 };

static size_t usable_bytes(void *block, const Slab *slab)
{
    return (char *)__asan_region_is_poisoned(block, slab->size) - (char *)block;
}

/* Take a freed block, and return one that may be reused, or NULL. */
static void *quarantine(void *block, const Slab *slab)
{
    static void *blocks[QUARANTINE_BLOCKS];
    static size_t turn;
    void **place = &blocks[turn++ % QUARANTINE_BLOCKS], *oldest = *place;
    *(volatile char *)block = 0; /* reports a double free */
    ASAN_POISON_MEMORY_REGION(block, slab->size);
    *place = block;
    return oldest;
}
#else
enum { REDZONE_BYTES = 0 };

static inline size_t usable_bytes(void *Py_UNUSED(block), const Slab *slab) { return slab->size; }
#endif

__attribute__((no_sanitize_address)) static inline void *next_freed(void **block) { return *block; }

__attribute__((no_sanitize_address)) static inline void set_next_freed(void **block, void *next) { *block = next; }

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
    *slab = (Slab){.size = (uint16_t)size, .untouched = sizeof(Slab) + REDZONE_BYTES};
    ASAN_POISON_MEMORY_REGION(slab + 1, SLAB_BYTES - sizeof(Slab));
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
    size_t rounded = size && size <= SLAB_BLOCK_MAX - REDZONE_BYTES ? block_size(size + REDZONE_BYTES) : 0;
    Slab *slab;
    void *block;
    if (!slabs.is_on || !rounded || !((slab = slabs.open[rounded / SLAB_GRAIN]) || (slab = new_slab(rounded))))
        return PyObject_Malloc(size);
    if ((block = slab->freed)) {
        slab->freed = next_freed(block);
    } else {
        block = (char *)slab + slab->untouched;
        slab->untouched += slab->size;
    }
    slab->used++;
    if (is_full_slab(slab))
        close_slab(slab);
    ASAN_UNPOISON_MEMORY_REGION(block, size);
    return block;
}

inline void data_free(void *block)
{
    Slab *slab = slab_of(block);
    if (!slab) {
        PyObject_Free(block);
        return;
    }
#ifdef __SANITIZE_ADDRESS__
    if (!(block = quarantine(block, slab)))
        return;
    slab = slab_of(block);
#endif
    if (is_full_slab(slab))
        open_slab(slab);
    set_next_freed(block, slab->freed);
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
    if (!REDZONE_BYTES && size <= slab->size && 4 * size > 3 * (size_t)slab->size)
        return block; /* under the sanitizer a block always moves, which exposes stale pointers */
    if ((moved = data_malloc(size))) {
        memcpy(moved, block, Py_MIN(size, usable_bytes(block, slab)));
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
