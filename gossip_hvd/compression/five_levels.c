/* The loops of five_levels.py. */

#include <math.h>

#include "../buffer/floats.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This processor would write other messages than little-endian ones do."
#endif

#define BLOCK 16
#define BLOCKS 48 /* that go through one loop after the other */
#define BATCH (BLOCKS * BLOCK)
#define WIDTH 14 /* bytes of a record's integers; three scales follow */
#define RECORD (WIDTH + 3)

#define PEAK 2.4f
#define SMALLEST (77 << 23) /* the bits of 2^-50 */
#define LARGEST (159 << 23) /* the bits of 2^32 */
#define NOT_FINITE 255
#define FIRST_SCALE (75 << 23)
#define SCALE_STEP ((1 << 23) / 3)
#define ROUNDER 12582914.f /* 1.5 * 2^23 + 2: the low bits of t + ROUNDER are the digit of t */

#define INLINE static inline __attribute__((always_inline))
#define ROLLED _Pragma("GCC unroll 1") /* An unrolled loop would not become vectors. */
#define FOR(i, n) ROLLED for (long i = 0; i < (n); i++)

/* The low seven bits of eight bytes, end to end: neighbours join in pairs, three times. */
INLINE uint64_t packed(uint64_t w) {
    w = (w & 0x007f007f007f007f) | (w >> 1 & 0x3f803f803f803f80);
    w = (w & 0x00003fff00003fff) | (w >> 2 & 0x0fffc0000fffc000);
    return (w & 0x000000000fffffff) | (w >> 4 & 0x00fffffff0000000);
}

INLINE uint64_t unpacked(uint64_t w) {
    w = (w & 0x000000000fffffff) | (w << 4 & 0x0fffffff00000000);
    w = (w & 0x00003fff00003fff) | (w << 2 & 0x3fff00003fff0000);
    return (w & 0x007f007f007f007f) | (w << 1 & 0x7f007f007f007f00);
}

INLINE int32_t size_of(float x) { return (int32_t)(bits_of(x) & 0x7fffffff); }
INLINE int32_t most(int32_t a, int32_t b) { return a > b ? a : b; }

/* The bits of each block's largest magnitude. */
INLINE void find_largest(const float *restrict x, int32_t *restrict largest) {
    int32_t eight[BLOCKS * 8], four[BLOCKS * 4], two[BLOCKS * 2];
    FOR(b, BLOCKS) FOR(i, 8)
        eight[8 * b + i] = most(size_of(x[BLOCK * b + i]), size_of(x[BLOCK * b + 8 + i]));
    FOR(i, BLOCKS * 4) four[i] = most(eight[2 * i], eight[2 * i + 1]);
    FOR(i, BLOCKS * 2) two[i] = most(four[2 * i], four[2 * i + 1]);
    FOR(i, BLOCKS) largest[i] = most(two[2 * i], two[2 * i + 1]);
}

/* The sum of each eight numbers. */
INLINE void add_up(const float *restrict eight, float *restrict sums) {
    float four[BLOCKS * 4], two[BLOCKS * 2];
    FOR(i, BLOCKS * 4) four[i] = eight[2 * i] + eight[2 * i + 1];
    FOR(i, BLOCKS * 2) two[i] = four[2 * i] + four[2 * i + 1];
    FOR(i, BLOCKS) sums[i] = two[2 * i] + two[2 * i + 1];
}

/* Writes the records of one batch. */
FAST static void encode_batch(const float *restrict x, uint8_t *restrict out) {
    _Alignas(64) int32_t largest[BLOCKS], scales[BLOCKS], digits[BATCH];
    _Alignas(64) float factors[BLOCKS], squares[BLOCKS * 8], products[BLOCKS * 8];
    _Alignas(64) float energy[BLOCKS], along[BLOCKS];
    _Alignas(64) uint8_t numbers[BATCH / 3];
    _Alignas(64) uint64_t words[BATCH / 24];
    find_largest(x, largest);
    FOR(b, BLOCKS) {
        float factor = PEAK / value_of((uint32_t)most(largest[b], SMALLEST));
        factors[b] = value_of(bits_of(factor) & -(uint32_t)(largest[b] >= SMALLEST));
    }
    FOR(b, BLOCKS) FOR(i, 8) {
        float t = x[BLOCK * b + i] * factors[b], u = x[BLOCK * b + 8 + i] * factors[b];
        float t_rounded = t + ROUNDER, u_rounded = u + ROUNDER;
        digits[BLOCK * b + i] = (int32_t)bits_of(t_rounded);
        digits[BLOCK * b + 8 + i] = (int32_t)bits_of(u_rounded);
        squares[8 * b + i] = t * t + u * u;
        products[8 * b + i] = (t_rounded - ROUNDER) * t + (u_rounded - ROUNDER) * u;
    }
    add_up(squares, energy);
    add_up(products, along);
    int32_t overall = 0;
    FOR(b, BLOCKS) {
        uint32_t step = bits_of(energy[b] / along[b] / factors[b]);
        uint32_t scale = (step - FIRST_SCALE + SCALE_STEP / 2) / SCALE_STEP;
        scales[b] = (int32_t)(scale & -(uint32_t)(largest[b] >= SMALLEST));
        overall = most(overall, largest[b]);
    }
    if (overall >= LARGEST) FOR(b, BLOCKS) {
        if (largest[b] < LARGEST) continue;
        scales[b] = NOT_FINITE;
        FOR(i, BLOCK) digits[BLOCK * b + i] = 2 + (x[BLOCK * b + i] != 0);
    }
    FOR(r, BLOCKS / 3) FOR(i, BLOCK) {
        const uint32_t *d = (const uint32_t *)digits + 3 * BLOCK * r + i;
        numbers[BLOCK * r + i] = (uint8_t)(d[0] + 5 * (d[BLOCK] + 5 * d[2 * BLOCK]));
    }
    memcpy(words, numbers, sizeof words);
    FOR(i, BATCH / 24) words[i] = packed(words[i]);
    FOR(r, BLOCKS / 3) {
        memcpy(out + RECORD * r, words + 2 * r, 8);
        memcpy(out + RECORD * r + 7, words + 2 * r + 1, 8);
        for (int k = 0; k < 3; k++) out[RECORD * r + WIDTH + k] = (uint8_t)scales[3 * r + k];
    }
}

/* Reads the records of one batch. */
FAST static void decode_batch(const uint8_t *restrict in, float *restrict x) {
    _Alignas(64) uint64_t words[BATCH / 24];
    _Alignas(64) uint8_t numbers[BATCH / 3];
    _Alignas(64) float steps[BLOCKS];
    uint8_t scales[BLOCKS], highest = 0;
    FOR(r, BLOCKS / 3) {
        memcpy(words + 2 * r, in + RECORD * r, 8);
        memcpy(words + 2 * r + 1, in + RECORD * r + 7, 8);
        memcpy(scales + 3 * r, in + RECORD * r + WIDTH, 3);
    }
    FOR(i, BATCH / 24) words[i] = unpacked(words[i]);
    memcpy(numbers, words, sizeof words);
    FOR(b, BLOCKS) {
        steps[b] = value_of(FIRST_SCALE + SCALE_STEP * (uint32_t)scales[b]);
        highest = scales[b] > highest ? scales[b] : highest;
    }
    _Alignas(64) int32_t wide[BATCH / 3];
    FOR(i, BATCH / 3) wide[i] = numbers[i];
    FOR(r, BLOCKS / 3) FOR(i, BLOCK) { /* The products divide numbers below 128 by 5 and 25. */
        int32_t number = wide[BLOCK * r + i], fifth = number * 103 >> 9, third = number * 41 >> 10;
        float *to = x + 3 * BLOCK * r + i;
        to[0] = (float)(number - 5 * fifth - 2) * steps[3 * r];
        to[BLOCK] = (float)(fifth - 5 * third - 2) * steps[3 * r + 1];
        to[2 * BLOCK] = (float)(third - 2) * steps[3 * r + 2];
    }
    if (highest == NOT_FINITE) FOR(i, BATCH)
        if (scales[i / BLOCK] == NOT_FINITE && x[i] != 0) x[i] = NAN;
}

INLINE size_t bytes_of(long size) { return (size_t)(size / BLOCK + (size + 47) / 48 * WIDTH); }

/* See `BlockCodec.range_loops`. */
void gossip_encode_levels(const float *x, long n, uint8_t *message, long size, long at, int bits,
                          uint32_t first) {
    (void)size, (void)bits, (void)first;
    for (; n >= BATCH; n -= BATCH, x += BATCH, at += BATCH) encode_batch(x, message + bytes_of(at));
    if (!n) return;
    float values[BATCH] = {0};
    uint8_t records[BLOCKS / 3 * RECORD];
    memcpy(values, x, (size_t)n * sizeof *x);
    encode_batch(values, records);
    memcpy(message + bytes_of(at), records, bytes_of(n));
}

void gossip_decode_levels(float *x, long n, const uint8_t *message, long size, long at, int bits) {
    (void)size, (void)bits;
    for (; n >= BATCH; n -= BATCH, x += BATCH, at += BATCH) decode_batch(message + bytes_of(at), x);
    if (!n) return;
    float values[BATCH];
    uint8_t records[BLOCKS / 3 * RECORD] = {0};
    memcpy(records, message + bytes_of(at), bytes_of(n));
    decode_batch(records, values);
    memcpy(x, values, (size_t)n * sizeof *x);
}
