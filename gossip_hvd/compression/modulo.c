/* The loops of modulo.py, each in one pass over a row. */

#include <math.h>
#include <pthread.h>

#include "../buffer/floats.h"

#define ROW 512
#define MAGIC 12582912.0f /* 1.5 * 2^23 */
#define FINEST 0x1p-20f
#define TINY 0x1p-100f
#define AHEAD (2 * ROW)
#define MOST_THREADS 8

/* So that each is compiled for the processor of its caller. */
#define INLINE static inline __attribute__((always_inline))

typedef struct {
    float step;
    uint32_t hash;
} head;

static inline uint32_t point_of(float x, float inverse, float offset) {
    return bits_of((x * inverse - offset) + MAGIC);
}

/* The point that is nearest to zero stands for 0 itself. */
static inline float value_at(uint32_t point, float step, float offset) {
    float value = ((value_of(point) - MAGIC) + offset) * step;
    return value_of(bits_of(value) & -(uint32_t)(point != bits_of(MAGIC - offset)));
}

/* How many steps lead from a point to the nearest one with these lowest bits. */
static inline int32_t steps_to(uint32_t low, uint32_t point, int bits) {
    return (int32_t)((low - point) << (32 - bits)) >> (32 - bits);
}

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>

/* Compilers use 64-bit multiplications for this sum, which then takes half of a codec's time. */
__attribute__((target("avx2"))) static uint64_t dot_avx2(const uint32_t *a, const uint32_t *b) {
    __m256i even = _mm256_setzero_si256(), odd = even;
#define LOAD(p) _mm256_loadu_si256((const __m256i *)(p))
#define LOAD_ODD(p) _mm256_castps_si256(_mm256_movehdup_ps(_mm256_loadu_ps((const float *)(p))))
    _Pragma("GCC unroll 4") for (int i = 0; i < ROW; i += 8) {
        even = _mm256_add_epi64(even, _mm256_mul_epu32(LOAD(a + i), LOAD(b + i)));
        odd = _mm256_add_epi64(odd, _mm256_mul_epu32(LOAD_ODD(a + i), LOAD_ODD(b + i)));
    }
    uint64_t sums[4];
    _mm256_storeu_si256((__m256i *)sums, _mm256_add_epi64(even, odd));
    return sums[0] + sums[1] + sums[2] + sums[3];
}
#define HAS_AVX2 __builtin_cpu_supports("avx2")
#else
#define HAS_AVX2 0
#define dot_avx2(a, b) 0
#endif

static inline uint32_t hash_of(const uint32_t *points, long n, float step,
                               const uint32_t *factors) {
    uint64_t total = 0;
    if (n == ROW && HAS_AVX2) total = dot_avx2(factors, points);
    else for (long i = 0; i < n; i++) total += (uint64_t)factors[i] * points[i];
    return (uint32_t)(total >> 8) ^ bits_of(step);
}

INLINE float step_of(const float *x, long n, float distance, float reach) {
    float largest = largest_of(x, n);
    if (!isfinite(largest)) return INFINITY;
    float step = distance / reach, finest = largest * FINEST;
    step = finest > step ? finest : step;
    return step > TINY ? step : TINY;
}

/* Puts the lowest bits of each point into out: the last half or quarter fills the free bits. */
INLINE void pack(const uint32_t *points, long n, int bits, uint8_t *out) {
    if (bits == 8) {
        for (long i = 0; i < n; i++) out[i] = (uint8_t)points[i];
    } else if (bits == 4) {
        long m = n / 2;
        for (long i = 0; i < m; i++) out[i] = (uint8_t)((points[i] & 15) | points[i + m] << 4);
    } else {
        long m = n / 4;
        const uint32_t *last = points + 3 * m;
        for (int part = 0; part < 3; part++)
            for (long i = 0; i < m; i++)
                out[part * m + i] =
                    (uint8_t)((points[part * m + i] & 63) | (last[i] >> (2 * part) & 3) << 6);
    }
}

/* The inverse; bits above the lowest have any value. */
INLINE void unpack(const uint8_t *in, long n, int bits, uint32_t *low) {
    if (bits == 8) {
        EACH low[i] = in[i];
    } else if (bits == 4) {
        long m = n / 2;
        for (long i = 0; i < m; i++) low[i] = in[i], low[i + m] = (uint32_t)in[i] >> 4;
    } else {
        long m = n / 4;
        for (long i = 0; i < 3 * m; i++) low[i] = in[i];
        for (long i = 0; i < m; i++)
            low[3 * m + i] = low[i] >> 6 | low[m + i] >> 6 << 2 | low[2 * m + i] >> 6 << 4;
    }
}

/* Starts to load a quarter of a later row. More at once would stall the loops in between. */
static inline void prefetch(const float *row, int quarter) {
    for (int i = 0; i < ROW / 4; i += 16)
        __builtin_prefetch(row + AHEAD + quarter * (ROW / 4) + i, 0, 2);
}

/* The arguments of a loop over the rows of one message; each loop says which further ones it has. */
typedef struct Job {
    head *heads;
    uint8_t *residues;
    const int32_t *sizes;
    long row, end, start; /* the rows to work on, and the index of the first one's first value */
    int bits;
    float offset;
    const uint32_t *factors;
    float *own, *distances;
    const float *values;
    float *out;
    float *ahead;
    float reach, weight, momentum;
    int renews, finite;
    const Place *places, *end_of_places;
    float *const *tensors;
    const float *again;
} Job;

#define EACH_ROW(one_row)                                        \
    Job job = *(Job *)argument;                                  \
    for (; job.row < job.end; job.start += job.sizes[job.row++]) \
        one_row(&job, job.sizes[job.row], job.bits);             \
    ((Job *)argument)->finite = job.finite;                      \
    return NULL

INLINE void write_row(Job *job, long n, int bits) {
    _Alignas(64) uint32_t points[ROW];
    const float *x = job->values + job->start;
    float *sent = job->own + job->start, offset = job->offset;
    prefetch(x, 0), prefetch(sent, 0);
    float step = step_of(x, n, job->distances[job->row], job->reach), inverse = 1.0f / step;
    prefetch(x, 1), prefetch(sent, 1);
    if (isfinite(step)) {
        EACH sent[i] = value_at(points[i] = point_of(x[i], inverse, offset), step, offset);
    } else {
        EACH points[i] = point_of(sent[i] = x[i], inverse, offset);
    }
    prefetch(x, 2), prefetch(sent, 2);
    job->heads[job->row] = (head){step, hash_of(points, n, step, job->factors)};
    prefetch(x, 3), prefetch(sent, 3);
    pack(points, n, bits, job->residues + job->start * bits / 8);
}

INLINE void read_row(Job *job, long n, int bits) {
    _Alignas(64) uint32_t points[ROW];
    const float *near = job->own + job->start;
    head sent = job->heads[job->row];
    float inverse = 1.0f / sent.step, offset = job->offset;
    int32_t far = 0;
    prefetch(near, 0);
    unpack(job->residues + job->start * bits / 8, n, bits, points);
    prefetch(near, 1);
    EACH {
        uint32_t point = point_of(near[i], inverse, offset);
        int32_t steps = steps_to(points[i], point, bits), size = steps < 0 ? -steps : steps;
        points[i] = point + (uint32_t)steps;
        far = size > far ? size : far;
    }
    prefetch(near, 2);
    int right = isfinite(sent.step) && hash_of(points, n, sent.step, job->factors) == sent.hash;
    prefetch(near, 3);
    job->distances[job->row] = right ? (float)far * sent.step : INFINITY;
    if (job->out) {
        float *out = job->out + job->start;
        EACH out[i] = value_at(points[i], sent.step, offset);
    }
}

/* x += w (r - s) for `n` values, and returns the largest magnitude as `larger` does. */
INLINE uint32_t add_row(long n, float w, const float *r, float *s, float *x, int renews) {
    uint32_t largest = 0;
    if (renews) {
        EACH largest = larger(largest, s[i] = x[i] = x[i] + apart(r[i], s[i]) * w);
    } else {
        EACH largest = larger(largest, x[i] = x[i] + apart(r[i], s[i]) * w);
    }
    return largest;
}

/* The two operations of methods/drift_correction.py, while the row is in the cache. */
INLINE void learn_step(long n, float momentum, const float *x, float *a) {
    EACH a[i] = apart(x[i], a[i]) * momentum;
}

INLINE void send_ahead(long n, const float *x, float *a, float *s) {
    EACH s[i] = x[i] + a[i], a[i] = x[i];
}

INLINE void mix_row(Job *job, long n, int bits) {
    _Alignas(64) uint32_t low[ROW];
    _Alignas(64) float decoded[ROW];
    while (job->places + 1 < job->end_of_places && job->places[1].at <= job->start)
        job->places++, job->tensors++;
    long inside = job->start - job->places->at, left = job->places->n - inside;
    long used = left < 0 ? 0 : left < n ? left : n; /* The others are padding. */
    float *x = *job->tensors + job->places->first + inside, *own = job->own + job->start;
    const float *theirs = decoded;
    if (isinf(job->distances[job->row])) {
        uint32_t far = 0;
        theirs = job->again, job->again += n;
        EACH far = larger(far, theirs[i] - own[i]);
        job->distances[job->row] = value_of(far);
    } else {
        float step = job->heads[job->row].step, inverse = 1.0f / step, offset = job->offset;
        prefetch(own, 0), prefetch(x, 0);
        unpack(job->residues + job->start * bits / 8, n, bits, low);
        prefetch(own, 1), prefetch(x, 1);
        EACH {
            uint32_t point = point_of(own[i], inverse, offset);
            decoded[i] = value_at(point + (uint32_t)steps_to(low[i], point, bits), step, offset);
        }
        prefetch(own, 2), prefetch(x, 2);
    }
    float *ahead = job->ahead ? job->ahead + job->start : NULL;
    if (ahead) prefetch(ahead, 0), prefetch(ahead, 1), learn_step(used, job->momentum, x, ahead);
    job->finite &= add_row(used, job->weight, theirs, own, x, job->renews) < 0x7f800000;
    if (ahead) prefetch(ahead, 2), prefetch(ahead, 3);
    if (ahead && job->renews) send_ahead(used, x, ahead, own);
    prefetch(own, 3), prefetch(x, 3);
    if (job->renews && used < n) memset(own + used, 0, (size_t)(n - used) * sizeof *own);
}

WIDE static void *write_rows(void *argument) { EACH_ROW(write_row); }
WIDE static void *read_rows(void *argument) { EACH_ROW(read_row); }
WIDE static void *mix_rows(void *argument) { EACH_ROW(mix_row); }

/* Divides the rows among threads; returns whether all have left `finite` set. */
static int in_threads(void *(*loop)(void *), Job all, int threads) {
    Job parts[MOST_THREADS];
    pthread_t started[MOST_THREADS];
    int is_started[MOST_THREADS], finite = 1;
    threads = threads < 1 ? 1 : threads < MOST_THREADS ? threads : MOST_THREADS;
    for (int i = 0; i < threads; i++) {
        int is_last = i == threads - 1;
        parts[i] = all;
        parts[i].end = all.end * (i + 1) / threads;
        for (; !is_last && all.row < parts[i].end; all.start += all.sizes[all.row++])
            if (all.again && isinf(all.distances[all.row])) all.again += all.sizes[all.row];
        is_started[i] = !is_last && !pthread_create(started + i, NULL, loop, parts + i);
        if (!is_started[i]) loop(parts + i);
    }
    for (int i = 0; i < threads; i++) {
        if (is_started[i]) pthread_join(started[i], NULL);
        finite &= parts[i].finite;
    }
    return finite;
}

#define MESSAGE                                                                              \
    uint8_t *message, const int32_t *sizes, long rows, int bits, float offset,               \
        const uint32_t *factors, float *own, float *distances, int threads
#define JOB(...)                                                                             \
    (Job){(head *)message, message + rows * sizeof(head), sizes, 0, rows, 0, bits, offset,   \
          factors, own, distances, __VA_ARGS__}

/* `own`, which may be `values`, receives what a reader gets; distances and reach give the steps. */
void gossip_write(MESSAGE, const float *values, float reach) {
    in_threads(write_rows, JOB(.values = values, .reach = reach), threads);
}

/* `distances` receives one number for each row, infinite if it cannot be read; out may be NULL. */
void gossip_read(MESSAGE, float *out) {
    in_threads(read_rows, JOB(.out = out), threads);
}

/* Decodes a message that was read, and mixes it into `count` tensors; see `Modulo.mix`. */
int gossip_mix(MESSAGE, const float *again, float weight, int renews, float *ahead, float momentum,
               long count, const Place *places, float *const *tensors) {
    Job all = JOB(.again = again, .weight = weight, .renews = renews, .finite = 1,
                  .ahead = ahead, .momentum = momentum,
                  .places = places, .end_of_places = places + count, .tensors = tensors);
    return in_threads(mix_rows, all, threads);
}
