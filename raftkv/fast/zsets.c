/* Commands on sorted sets; see handlers.h. */
#include "containers/containers.h"
#include "handlers.h"
#include "rows.h"

enum {
    SCORE_BYTES_MAX = 17,
    DECIMAL_BYTES_MAX = 32, /* too short for plain notation to overflow or underflow */
};

int plain_decimal(const Arg *word, double *number)
{
    char text[DECIMAL_BYTES_MAX + 1];
    int digits = 0, points = 0;
    if (word->size > DECIMAL_BYTES_MAX)
        return 0;
    for (Py_ssize_t i = 0; i < word->size; i++) {
        char one = word->at[i];
        int is_digit = one >= '0' && one <= '9';
        digits += is_digit;
        points += one == '.';
        if (!is_digit && one != '.' && !(one == '-' && i == 0))
            return 0;
        text[i] = one;
    }
    text[word->size] = 0;
    if (!digits || points > 1)
        return 0;
    *number = PyOS_string_to_double(text, NULL, NULL);
    return 1;
}

static int plain_score(const Arg *word, double *score)
{
    return word->size <= SCORE_BYTES_MAX && plain_decimal(word, score);
}

/* Set the score of a member that was looked up as `place`. Create the sorted set if it is missing. */
static Outcome put_member(Run *run, const Call *call, Table **set, Place place, const Arg *word, double score)
{
    PyObject *stored = (PyObject *)*set;
    int failed = (!stored && lookup_or_create(run, call, &ZSetType, &stored) != DONE) ||
                 table_put_score(*set = (Table *)stored, place, element_of_arg(word), score) < 0;
    note_container_changed(run, call);
    return failed ? FAILED : DONE;
}

Outcome zadd(Run *run, const Call *call)
{
    double given[ARGS_MAX / 2];
    int pairs = call->count / 2 - 1, added = 0;
    Table *set;
    Outcome outcome;
    if (call->count % 2)
        return FALLBACK;
    for (int i = 0; i < pairs; i++)
        if (!plain_score(&call->argv[2 + 2 * i], &given[i]))
            return FALLBACK;
    if ((outcome = table_at(run, call, &ZSetType, &set)) != DONE)
        return outcome;
    for (int i = 0; i < pairs; i++) {
        const Arg *member = &call->argv[3 + 2 * i];
        Place place = find_arg(set, member);
        added += !place.row;
        if ((!place.row || row_score(place.row) != given[i]) && put_member(run, call, &set, place, member, given[i]) != DONE)
            return FAILED;
    }
    return reply_number(run, added);
}

Outcome zincrby(Run *run, const Call *call)
{
    Table *set;
    Place place;
    double score;
    Outcome outcome = plain_score(&call->argv[2], &score) ? table_at(run, call, &ZSetType, &set) : FALLBACK;
    if (outcome != DONE)
        return outcome;
    place = find_arg(set, &call->argv[3]);
    if (place.row)
        score += row_score(place.row);
    if (!put_score(&run->replies, score))
        return FALLBACK;
    return place.row && row_score(place.row) == score ? DONE : put_member(run, call, &set, place, &call->argv[3], score);
}

Outcome zrem(Run *run, const Call *call) { return remove_rows(run, call, &ZSetType); }

Outcome zscore(Run *run, const Call *call)
{
    Table *set;
    const uint8_t *row;
    Outcome outcome = table_at(run, call, &ZSetType, &set);
    if (outcome != DONE)
        return outcome;
    if (!(row = find_arg(set, &call->argv[2]).row))
        return reply_nil(run);
    return put_score(&run->replies, row_score(row)) ? DONE : FALLBACK;
}

Outcome zcard(Run *run, const Call *call) { return count_rows(run, call, &ZSetType); }

/* Write a member, or a member and its score. `paired` puts the two into an array of their own. */
static int put_scored(Run *run, const uint8_t *row, int with_score, int paired)
{
    return (!paired || put_text(&run->replies, "*2\r\n", 4)) && put_bulk_element(&run->replies, decode_element(row)) &&
           (!with_score || put_score(&run->replies, row_score(row)));
}

/* Reply with a range of members by rank, with or without scores. */
static Outcome members_by_rank(Run *run, const Call *call, int reverse)
{
    Table *set;
    Walk walk;
    const uint8_t *rows[WALK_MAX];
    long long start, stop, count;
    int scores = call->count == 5, resp3 = run->replies.proto == 3;
    Outcome outcome = FALLBACK;
    if ((!scores || arg_equals(&call->argv[4], "WITHSCORES")) && read_range(call, &start, &stop))
        outcome = table_at(run, call, &ZSetType, &set);
    if (outcome != DONE)
        return outcome;
    clip_range(&start, &stop, set ? set->count : 0);
    if (start >= stop)
        return reply_text(run, "*0\r\n");
    count = stop - start;
    if (count > WALK_MAX || !put_number(&run->replies, '*', count * (scores && !resp3 ? 2 : 1)))
        return FALLBACK;
    walk_from(&walk, set, BY_SCORE, reverse ? set->count - stop : start);
    for (long long i = 0; i < count; i++)
        rows[reverse ? count - 1 - i : i] = walk_next(&walk);
    for (long long i = 0; i < count; i++)
        if (!put_scored(run, rows[i], scores, scores && resp3))
            return FALLBACK;
    return DONE;
}

Outcome zrange(Run *run, const Call *call) { return members_by_rank(run, call, 0); }

Outcome zrevrange(Run *run, const Call *call) { return members_by_rank(run, call, 1); }

/* Remove the lowest member only after its reply has been written. */
Outcome zpopmin(Run *run, const Call *call)
{
    Table *set;
    Walk walk;
    const uint8_t *row;
    Outcome outcome = table_at(run, call, &ZSetType, &set);
    if (outcome != DONE || !set)
        return outcome == DONE ? reply_text(run, "*0\r\n") : outcome;
    if (!set->count || !put_scored(run, row = row_at(&walk, set, BY_SCORE, 0), 1, 1))
        return FALLBACK;
    (void)table_remove(set, decode_element(row));
    return after_removal(run, call, set->count);
}
