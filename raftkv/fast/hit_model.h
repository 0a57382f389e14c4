/* The model behind allkeys-learned. plain_hit_model.py implements it in Python and documents it. */
#pragma once

#include "objects.h"

typedef struct HitModel HitModel;

/* Return NULL if memory runs out. */
HitModel *model_new(void);

void model_free(HitModel *model);
int model_added(HitModel *model, uint32_t hash, Py_ssize_t keys);
int model_hit(HitModel *model, int hit_class, long long age, Py_ssize_t keys);
void model_removed(HitModel *model, uint32_t hash, int hit_class, long long age, Py_ssize_t keys);
uint64_t model_score(const HitModel *model, int hit_class, long long age, long long size);
Py_ssize_t model_ghost_bytes(const HitModel *model);
