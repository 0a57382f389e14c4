#include "hit_model.h"
#include <math.h>

enum {
    HIT_CLASSES = 8,
    HIT_AGES = 128,
    PRIOR_KEYS = 10,
    TRAINING_EVENTS_MIN = 2000,
    KEY_OVERHEAD = 88,
    FINGERPRINTS = 256 / HIT_CLASSES,
};

static const double PRIOR_HITS = 0.5, HIT_DECAY = 0.95, HIT_SCORE_MAX = 0x1p62;

struct HitModel {
    double hits[HIT_CLASSES][HIT_AGES], removals[HIT_CLASSES][HIT_AGES], densities[HIT_CLASSES][HIT_AGES];
    uint8_t *ghosts;
    Py_ssize_t ghost_count, events;
    uint32_t rng_state;
};

typedef struct {
    double gain, time, survival;
} AgeRun;

static inline int age_bucket(uint64_t age)
{
    int shift = 61 - __builtin_clzll(age + 4);
    return Py_MIN(4 * shift + (int)((age + 4) >> shift & 3), HIT_AGES - 1);
}

static inline double age_width(int bucket) { return (double)((uint64_t)1 << bucket / 4); }

static inline double age_start(int bucket) { return (4 + bucket % 4) * age_width(bucket) - 4; }

static void train_class(double *hits, double *removals, double *densities)
{
    AgeRun runs[HIT_AGES], *top = runs;
    double reached = 0;
    for (int bucket = HIT_AGES; bucket--;) {
        double width = age_width(bucket), assumed = PRIOR_HITS * width / (age_start(bucket) + 4);
        AgeRun run;
        reached += hits[bucket] + removals[bucket];
        run.gain = (hits[bucket] + PRIOR_KEYS * assumed) / (reached + PRIOR_KEYS);
        run.time = width * (1 - run.gain / 2);
        run.survival = 1 - run.gain;
        while (top > runs && top[-1].gain * run.time > run.gain * top[-1].time) {
            top--;
            run.gain += run.survival * top->gain;
            run.time += run.survival * top->time;
            run.survival *= top->survival;
        }
        *top++ = run;
        densities[bucket] = run.gain / run.time;
        /* A count that is never added to would decay into the subnormal range, where arithmetic is slow. */
        hits[bucket] = hits[bucket] < 1e-30 ? 0 : hits[bucket] * HIT_DECAY;
        removals[bucket] = removals[bucket] < 1e-30 ? 0 : removals[bucket] * HIT_DECAY;
    }
}

static void model_train(HitModel *model)
{
    model->events = 0;
    for (int hit_class = 0; hit_class < HIT_CLASSES; hit_class++)
        train_class(model->hits[hit_class], model->removals[hit_class], model->densities[hit_class]);
}

HitModel *model_new(void)
{
    HitModel *model = PyMem_Calloc(1, sizeof(HitModel));
    if (model)
        model_train(model);
    return model;
}

void model_free(HitModel *model)
{
    if (model)
        PyMem_Free(model->ghosts);
    PyMem_Free(model);
}

static inline void count_event(HitModel *model, Py_ssize_t keys)
{
    if (++model->events >= Py_MAX(keys, TRAINING_EVENTS_MIN))
        model_train(model);
}

static inline uint8_t *ghost_of(const HitModel *model, uint32_t hash)
{
    return &model->ghosts[(uint64_t)hash * (uint64_t)model->ghost_count >> 32];
}

static inline int promoted(HitModel *model, int hit_class)
{
    if (hit_class < 2)
        return hit_class + 1;
    model->rng_state = model->rng_state * 1664525u + 1013904223u;
    return hit_class + (hit_class < HIT_CLASSES - 1 && !(model->rng_state >> (33 - hit_class)));
}

int model_added(HitModel *model, uint32_t hash, Py_ssize_t keys)
{
    uint8_t *ghost;
    int hit_class;
    count_event(model, keys);
    if (!model->ghosts || *(ghost = ghost_of(model, hash)) / HIT_CLASSES != hash % FINGERPRINTS)
        return 0;
    hit_class = *ghost % HIT_CLASSES;
    *ghost = 0;
    return hit_class;
}

int model_hit(HitModel *model, int hit_class, long long age, Py_ssize_t keys)
{
    model->hits[hit_class][age_bucket(age)]++;
    count_event(model, keys);
    return promoted(model, hit_class);
}

void model_removed(HitModel *model, uint32_t hash, int hit_class, long long age, Py_ssize_t keys)
{
    model->removals[hit_class][age_bucket(age)]++;
    if (4 * keys > 5 * model->ghost_count || 2 * keys < model->ghost_count) {
        PyMem_Free(model->ghosts);
        model->ghosts = PyMem_Calloc(keys, 1); /* if memory runs out, there are no ghosts */
        model->ghost_count = model->ghosts ? keys : 0;
    }
    if (model->ghosts)
        *ghost_of(model, hash) = hash % FINGERPRINTS * HIT_CLASSES + promoted(model, hit_class);
}

uint64_t model_score(const HitModel *model, int hit_class, long long age, long long size)
{
    const double *densities = model->densities[hit_class];
    int bucket = age_bucket(age);
    double offset = Py_MIN((age - age_start(bucket)) / age_width(bucket), 1) - 0.5;
    int neighbor = offset > 0 ? Py_MIN(bucket + 1, HIT_AGES - 1) : Py_MAX(bucket - 1, 0);
    double score = (size + KEY_OVERHEAD) / (densities[bucket] + fabs(offset) * (densities[neighbor] - densities[bucket]));
    return (uint64_t)Py_MIN(score, HIT_SCORE_MAX);
}

Py_ssize_t model_ghost_bytes(const HitModel *model) { return model->ghost_count; }
