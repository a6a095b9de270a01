/* The loops of sparse.py: `rows` blocks of n values, `nbytes` for each. */

#include <math.h>

#include "../buffer/floats.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This processor would write other messages than little-endian ones do."
#endif

#define BLOCK 4096
#define INFINITE 0x7f80
#define NOT_A_NUMBER 0x7fc0
#define ROOM (BLOCK / 2 + 16) /* bytes of the longest block's message, and of a word beyond it */

static inline int at_least(const int16_t *keys, int n, int16_t least) {
    int16_t count = 0;
    for (int i = 0; i < n; i++) count += keys[i] >= least;
    return count;
}

static inline uint64_t word_at(const uint8_t *bytes) {
    uint64_t word;
    memcpy(&word, bytes, 8);
    return word;
}

static inline uint16_t level_of(double total, int count) {
    return (uint16_t)((bits_of((float)(total / (count ? count : 1))) + 0x8000) >> 16);
}

/* The places of the k largest keys above zero, ascending; returns how many there are. */
static inline int largest(const int16_t *keys, int n, int k, uint16_t *places) {
    int16_t least = 0; /* the k-th largest key, found bit by bit */
    for (int bit = 1 << 14; bit; bit >>= 1)
        if (at_least(keys, n, (int16_t)(least | bit)) >= k) least |= bit;
    int ties = k - (least < 0x7fff ? at_least(keys, n, (int16_t)(least + 1)) : 0), count = 0;
    if (!least) least = 1, ties = k;
    uint8_t marks[BLOCK + 64];
    for (int i = 0; i < n; i++) marks[i] = keys[i] >= least;
    memset(marks + n, 0, 64);
    for (int start = 0; start < n; start += 64) {
        uint64_t mask = 0;
        for (int i = 0; i < 64; i += 8)
            mask |= (word_at(marks + start + i) * 0x0102040810204080 >> 56) << i;
        for (; mask; mask &= mask - 1) {
            int place = start + __builtin_ctzll(mask), tied = keys[place] == least;
            places[count] = (uint16_t)place;
            count += !tied | (ties > 0);
            ties -= tied;
        }
    }
    return count;
}

WIDE void gossip_select(const float *x, uint8_t *out, int rows, int n, int nbytes, int k, int low) {
    int16_t keys[BLOCK];
    uint16_t places[BLOCK + 1];
    uint8_t bytes[ROOM];
    for (; rows > 0; rows--, x += n, out += nbytes) {
        for (int i = 0; i < n; i++) keys[i] = (int16_t)(bits_of(x[i]) >> 16 & 0x7fff);
        int count = largest(keys, n, k, places), larger = 0, filled = 0;
        double mean = 0, below = 0, above = 0;
        for (int j = 0; j < count; j++) mean += fabsf(x[places[j]]);
        mean /= count ? count : 1;
        memset(bytes, 0, (size_t)nbytes + 8);
        uint8_t *next = bytes + 4;
        uint64_t word = 0;
        for (int j = 0; j < count; j++) {
            uint32_t bits = bits_of(x[places[j]]), size = bits & 0x7fffffff;
            uint32_t large = value_of(size) > mean;
            above += value_of(size & -large), below += value_of(size & ~-large), larger += large;
            word |= (uint64_t)(bits >> 31 | large << 1 | (places[j] & ((1 << low) - 1)) << 2) << filled;
            memcpy(next, &word, 8);
            filled += 2 + low;
            next += filled >> 3, word >>= filled & ~7, filled &= 7;
        }
        for (int j = 0; j < count; j++) {
            int at = 32 + k * (2 + low) + j + (places[j] >> low);
            bytes[at >> 3] |= (uint8_t)(1 << (at & 7));
        }
        uint16_t levels[2] = {level_of(below, count - larger), level_of(above, larger)};
        if (at_least(keys, n, INFINITE)) levels[0] = levels[1] = NOT_A_NUMBER;
        memcpy(bytes, levels, 4);
        memcpy(out, bytes, (size_t)nbytes);
    }
}

WIDE void gossip_scatter(float *x, const uint8_t *in, int rows, int n, int nbytes, int k, int low,
                         float weight) {
    uint8_t bytes[ROOM] = {0};
    uint16_t levels[2];
    for (; rows > 0; rows--, x += n, in += nbytes) {
        memcpy(bytes, in, (size_t)nbytes);
        memcpy(levels, in, 4);
        float small = weight * value_of((uint32_t)levels[0] << 16);
        float large = weight * value_of((uint32_t)levels[1] << 16);
        float terms[4] = {small, -small, large, -large};
        int first = 32 + k * (2 + low), j = 0;
        for (int at = first; at < 8 * nbytes; at += 56) {
            uint64_t ones = word_at(bytes + (at >> 3)) >> (at & 7) & ((1ull << 56) - 1);
            for (; ones && j < k; ones &= ones - 1, j++) {
                int field = 32 + j * (2 + low), high = at - first + __builtin_ctzll(ones) - j;
                int code = (int)(word_at(bytes + (field >> 3)) >> (field & 7) & ((4 << low) - 1));
                int place = high << low | code >> 2;
                if (place < n) x[place] += terms[code & 3];
            }
        }
    }
}

/* TopK.summed of `count` messages. */
WIDE void gossip_clipped_sum(float *total, const uint8_t *const *messages, int rows, int n,
                             int nbytes, int k, int low, int count, const float *weights,
                             float least_factor) {
    for (long offset = 0; rows > 0; rows--, total += n, offset += nbytes) {
        float term[BLOCK];
        int32_t votes[BLOCK];
        int64_t squares = 0;
        int sent = 0, not_a_number = 0;
        for (int i = 0; i < n; i++) total[i] = 0, votes[i] = 0;
        for (int j = 0; j < count; j++) {
            float weight = weights[j];
            memset(term, 0, sizeof(float) * (size_t)n);
            gossip_scatter(term, messages[j] + offset, 1, n, nbytes, k, low, 1);
            for (int i = 0; i < n; i++) {
                int32_t bits = (int32_t)bits_of(term[i]), size = bits & 0x7fffffff;
                total[i] += term[i] * weight;
                votes[i] += size ? bits >> 31 | 1 : 0;
                sent += size != 0;
                not_a_number |= size > INFINITE << 16;
            }
        }
        for (int i = 0; i < n; i++) squares += votes[i] * votes[i];
        float factor = (float)sent / (squares ? (float)squares : 0.5f);
        factor = not_a_number ? NAN : factor < least_factor ? least_factor : factor > 1 ? 1 : factor;
        for (int i = 0; i < n; i++) total[i] *= factor;
    }
}
