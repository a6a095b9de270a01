/* The loops of normalized.py. A batch of values stays in the cache while it is
   divided by its units and passes through the inner codec's loops. */

#include "../buffer/floats.h"

#define BLOCK 16
#define BLOCKS 48
#define BATCH (BLOCKS * BLOCK) /* see `BlockCodec.range_loops` */
#define AHEAD (2 * BATCH)      /* values by which loads from memory are started early */

#define OCTAVE (1 << 7)
#define RANGE (14 * OCTAVE)
#define FIRST_RANGE (10 * OCTAVE)
#define EVEN_RANGE (3 * OCTAVE)
#define EMPTY (2 * OCTAVE)
#define SPIKE (4 * OCTAVE)
#define WEIGHT (1.f / 16)
#define SMALLEST (77 << 23) /* the bits of 2^-50 */
#define LARGEST (177 << 23) /* the bits of 2^50 */
#define SMALLEST_SQUARE (27 << 23)
#define INFINITE (255 << 23)
#define DEEPEST (4 << 23)
#define STRIPE (1 << 13)

#define INLINE static inline __attribute__((always_inline))
#define ROLLED _Pragma("GCC unroll 1") /* An unrolled loop would not become vectors. */
#define FOR(i, n) ROLLED for (long i = 0; i < (n); i++)

typedef void Encode(const float *x, long n, uint8_t *message, long size, long at, int bits,
                    uint32_t first);
typedef void Decode(float *x, long n, const uint8_t *message, long size, long at, int bits);

INLINE int32_t most(int32_t a, int32_t b) { return a > b ? a : b; }
INLINE int32_t least(int32_t a, int32_t b) { return a < b ? a : b; }
INLINE long batch_at(long at, long size) { return size - at < BATCH ? size - at : BATCH; }

/* u for n values. */
#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>

__attribute__((target("avx2"))) static void find_units_avx2(const uint16_t *squares, long n,
                                                            float *units) {
    __m256i ones = _mm256_set1_epi16(-1), zero = _mm256_setzero_si256();
    __m256i range = _mm256_set1_epi16(RANGE), one = _mm256_set1_epi16(127 * OCTAVE);
    for (long i = 0; i < n; i += BLOCK) {
        __builtin_prefetch(squares + i + AHEAD, 0, 2);
        __m256i v = _mm256_loadu_si256((const __m256i *)(squares + i));
        v = _mm256_permute4x64_epi64(v, 0xd8) ^ ones; /* There is only a search for the least. */
        __m128i half = _mm_min_epu16(_mm256_castsi256_si128(v), _mm256_extracti128_si256(v, 1));
        __m256i below = _mm256_sub_epi16(v, _mm256_broadcastw_epi16(_mm_minpos_epu16(half)));
        __m256i u = _mm256_sub_epi16(one, _mm256_srli_epi16(_mm256_min_epu16(below, range), 1));
        _mm256_storeu_si256((__m256i *)(units + i), _mm256_unpacklo_epi16(zero, u));
        _mm256_storeu_si256((__m256i *)(units + i + 8), _mm256_unpackhi_epi16(zero, u));
    }
}
#define HAS_AVX2 __builtin_cpu_supports("avx2")
#else
#define HAS_AVX2 0
#define find_units_avx2(squares, n, units)
#endif

static void find_units(const uint16_t *restrict squares, long n, float *restrict units) {
    if (HAS_AVX2) {
        find_units_avx2(squares, n, units);
        return;
    }
    for (long at = 0; at < n; at += BLOCK, squares += BLOCK, units += BLOCK) {
        int32_t top = 0;
        FOR(i, BLOCK) top = most(top, squares[i]);
        FOR(i, BLOCK) {
            int32_t below = least(top - squares[i], RANGE);
            units[i] = value_of((uint32_t)(127 * OCTAVE - (below >> 1)) << 16);
        }
    }
}

/* A chunk's tensors, which are visited in the order of their places. */
typedef struct {
    long count;
    const Place *places;
    float *const *tensors;
} Tensors;

/* The n values from index `at` on, if they lie in one tensor; otherwise null. */
INLINE float *in_place(Tensors *x, long at, long n) {
    while (x->count && x->places->at + x->places->n <= at) x->count--, x->places++, x->tensors++;
    if (!x->count || x->places->at > at || x->places->at + x->places->n < at + n) return 0;
    return *x->tensors + x->places->first + (at - x->places->at);
}

/* Copies these values from the tensors to `batch`, or back. */
static void copy_batch(const Tensors *x, long at, long n, float *batch, int is_back) {
    for (long k = 0; k < x->count && x->places[k].at < at + n; k++) {
        Place place = x->places[k];
        long start = place.at > at ? place.at : at;
        long stop = place.at + place.n < at + n ? place.at + place.n : at + n;
        float *lying = x->tensors[k] + place.first + (start - place.at), *copy = batch + start - at;
        memcpy(is_back ? lying : copy, is_back ? copy : lying, (size_t)(stop - start) * 4);
    }
}

/* Encodes the mean of a chunk's tensors and of `messages` received ones, which may be none. */
FAST void gossip_normalized_mean(Encode *encode, Decode *decode, int bits, const uint16_t *squares,
                                 uint8_t *out, long size, long count, const Place *places,
                                 float *const *tensors, uint32_t first, long messages,
                                 const uint8_t *const *received) {
    _Alignas(64) float units[BATCH], copy[BATCH], values[BATCH];
    _Alignas(64) double total[BATCH];
    Tensors chunk = {count, places, tensors};
    for (long at = 0; at < size; at += BATCH) {
        long n = batch_at(at, size);
        const float *x = in_place(&chunk, at, n);
        if (!x) x = memset(copy, 0, sizeof copy), copy_batch(&chunk, at, n, copy, 0);
        find_units(squares + at, n, units);
        for (long j = 0; j < messages; j++) {
            decode(values, n, received[j], size, at, bits);
            if (j) EACH total[i] += values[i] * units[i];
            else EACH total[i] = (double)x[i] + values[i] * units[i];
        }
        if (messages == 1) EACH values[i] = (float)(total[i] * 0.5) / units[i];
        else if (messages) EACH values[i] = (float)(total[i] / (double)(messages + 1)) / units[i];
        else for (long b = 0; b < n; b += BLOCK) {
            __builtin_prefetch(x + b + AHEAD, 0, 2);
            FOR(i, BLOCK) values[b + i] = x[b + i] / units[b + i];
        }
        encode(values, n, out, size, at, bits, first);
    }
}

/* Decodes a message into a chunk's tensors. */
FAST void gossip_normalized_into(Encode *encode, Decode *decode, int bits, const uint16_t *squares,
                                 const uint8_t *message, long size, long count, const Place *places,
                                 float *const *tensors) {
    (void)encode;
    _Alignas(64) float units[BATCH], copy[BATCH];
    Tensors chunk = {count, places, tensors};
    for (long at = 0; at < size; at += BATCH) {
        long n = batch_at(at, size);
        float *lying = in_place(&chunk, at, n), *x = lying ? lying : copy;
        find_units(squares + at, n, units);
        decode(x, n, message, size, at, bits);
        EACH x[i] *= units[i];
        if (!lying) copy_batch(&chunk, at, n, copy, 1);
    }
}

/* The largest number of each block. */
INLINE void find_largest(const int32_t *restrict x, int32_t *restrict largest) {
    int32_t eight[BLOCKS * 8], four[BLOCKS * 4], two[BLOCKS * 2];
    FOR(b, BLOCKS) FOR(i, 8) eight[8 * b + i] = most(x[BLOCK * b + i], x[BLOCK * b + 8 + i]);
    FOR(i, BLOCKS * 4) four[i] = most(eight[2 * i], eight[2 * i + 1]);
    FOR(i, BLOCKS * 2) two[i] = most(four[2 * i], four[2 * i + 1]);
    FOR(i, BLOCKS) largest[i] = most(two[2 * i], two[2 * i + 1]);
}

/* Adds to `sums` the count of the values that are not zero, and their depths below their block's
   peak divided by `ratio`. The bits of a float stand for its logarithm. `squares` may be null. */
FAST void gossip_depths(long size, const float *x, const uint16_t *squares, float ratio,
                        double *sums) {
    _Alignas(64) float units[BATCH];
    _Alignas(64) int32_t sizes[BATCH], largest[BLOCKS];
    int32_t below = (int32_t)(bits_of(ratio) - bits_of(1.f));
    FOR(i, BATCH) units[i] = 1;
    for (long at = 0; at < size; at += BATCH) {
        long n = batch_at(at, size);
        if (squares) find_units(squares + at, n, units);
        if (n < BATCH) memset(sizes, 0, sizeof sizes);
        EACH sizes[i] = least((int32_t)(bits_of(x[at + i] / units[i]) & 0x7fffffff), INFINITE);
        find_largest(sizes, largest);
        int32_t nonzero = 0, depth = 0;
        FOR(b, BLOCKS) FOR(k, BLOCK) {
            int32_t own = sizes[BLOCK * b + k];
            nonzero += own != 0;
            depth += own ? least(most(largest[b] - own - below, 0), DEEPEST) >> 8 : 0;
        }
        sums[0] += nonzero, sums[1] += depth / 32768.0;
    }
}

INLINE int32_t square_of(int32_t size) {
    float g = value_of((uint32_t)least(most(size, SMALLEST), LARGEST));
    return (int32_t)bits_of(g * g);
}

/* Updates v by the mean in a message, in one of `period` stripes; `first` numbers its values. */
FAST void gossip_normalized_learn(Encode *encode, Decode *decode, int bits, uint16_t *squares,
                                  const uint8_t *message, long size, long first, long period) {
    (void)encode;
    _Alignas(64) float units[BATCH], values[BATCH];
    _Alignas(64) int32_t sizes[BATCH] = {0}, means[BATCH] = {0}; /* the bits of |g|, and v */
    _Alignas(64) int32_t largest[BLOCKS], before[BLOCKS], excess[BLOCKS], top[BLOCKS];
    for (long at = 0; at < size; at += BATCH) {
        long n = batch_at(at, size), stripe = (first + at) / STRIPE;
        long border = least((int32_t)((stripe + 1) * STRIPE - first - at), (int32_t)n) / BLOCK;
        long start = stripe % period ? border : 0, stop = (stripe + 1) % period ? border : n / BLOCK;
        if (start >= stop) continue;
        uint16_t *v = squares + at;
        find_units(v, n, units);
        decode(values, n, message, size, at, bits);
        EACH sizes[i] = (int32_t)(bits_of(values[i] * units[i]) & 0x7fffffff);
        find_largest(sizes, largest);
        EACH means[i] = v[i];
        find_largest(means, before);
        FOR(b, BLOCKS) {
            int32_t above = square_of(largest[b]) - ((before[b] + SPIKE) << 16);
            excess[b] = most(above, 0) & -(before[b] > EMPTY);
        }
        FOR(b, n / BLOCK) FOR(k, BLOCK) {
            long i = BLOCK * b + k;
            float square = value_of((uint32_t)most(square_of(sizes[i]) - excess[b], SMALLEST_SQUARE));
            float mean = value_of((uint32_t)means[i] << 16) * (1 - WEIGHT) + square * WEIGHT;
            means[i] = (int32_t)((bits_of(mean) + 0x8000) >> 16);
        }
        find_largest(means, top);
        for (long b = start; b < stop; b++) {
            if (largest[b] >= INFINITE) continue;
            int32_t range = before[b] > EMPTY ? RANGE : FIRST_RANGE, nonzero = 0;
            if (before[b] < EMPTY) FOR(k, BLOCK) nonzero += sizes[BLOCK * b + k] != 0;
            int32_t lowest = top[b] - (2 * nonzero >= BLOCK ? EVEN_RANGE : range);
            int32_t highest = largest[b] < SMALLEST ? EMPTY : before[b] == EMPTY ? lowest : top[b];
            FOR(k, BLOCK) {
                long i = BLOCK * b + k;
                v[i] = (uint16_t)least(most(means[i], lowest), highest);
            }
        }
    }
}
