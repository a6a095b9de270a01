/* The loops of modulo.py in one pass over each row; the same operations, so the same bits. */

#include <math.h>

#include "../buffer/floats.h"

#define ROW 512
#define MAGIC 12582912.0f /* 1.5 * 2^23 */
#define FINEST 0x1p-20f
#define TINY 0x1p-100f

typedef struct {
    float step;
    uint32_t hash;
} head;

static inline void points_of(const float *x, long n, float step, float offset, uint32_t *points) {
    float inverse = 1.0f / step;
    for (long i = 0; i < n; i++) points[i] = bits_of((x[i] * inverse - offset) + MAGIC);
}

/* The point that is nearest to zero stands for 0 itself. */
static inline void values_of(const uint32_t *points, long n, float step, float offset, float *x) {
    uint32_t zero = bits_of(MAGIC - offset);
    for (long i = 0; i < n; i++) {
        float value = ((value_of(points[i]) - MAGIC) + offset) * step;
        x[i] = value_of(bits_of(value) & -(uint32_t)(points[i] != zero));
    }
}

static inline uint32_t hash_of(const uint32_t *points, long n, float step,
                               const uint32_t *factors) {
    uint64_t total = 0;
    for (long i = 0; i < n; i++) total += (uint64_t)factors[i] * points[i];
    return (uint32_t)(total >> 8) ^ bits_of(step);
}

static inline float step_of(const float *x, long n, float distance, float reach) {
    float largest = largest_of(x, n);
    if (!isfinite(largest)) return INFINITY;
    float step = distance / reach, finest = largest * FINEST;
    step = finest > step ? finest : step;
    return step > TINY ? step : TINY;
}

/* Puts the lowest bits of each point into out: the last half or quarter fills the free bits. */
static inline void pack(const uint32_t *points, long n, int bits, uint8_t *out) {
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
static inline void unpack(const uint8_t *in, long n, int bits, uint8_t *low) {
    if (bits == 8) {
        memcpy(low, in, (size_t)n);
    } else if (bits == 4) {
        long m = n / 2;
        for (long i = 0; i < m; i++) low[i] = in[i], low[i + m] = in[i] >> 4;
    } else {
        long m = n / 4;
        memcpy(low, in, (size_t)(3 * m));
        for (long i = 0; i < m; i++)
            low[3 * m + i] = (uint8_t)(in[i] >> 6 | in[m + i] >> 6 << 2 | in[2 * m + i] >> 6 << 4);
    }
}

/* A row's loops leave the memory idle: meanwhile it brings the next row. */
static inline void fetch_next(const float *row) {
    for (int i = ROW; i < 2 * ROW; i += 16) __builtin_prefetch(row + i);
}

/* sent, which may be x, receives what a reader gets; distances and reach give the steps. */
WIDE void gossip_write(const float *x, const int32_t *sizes, long rows, int bits, float offset,
                       const uint32_t *factors, const float *distances, float reach, head *heads,
                       uint8_t *out, float *sent) {
    uint32_t points[ROW];
    for (long row = 0, start = 0; row < rows; start += sizes[row++], heads++) {
        long n = sizes[row];
        heads->step = step_of(x + start, n, *distances++, reach);
        fetch_next(x + start);
        points_of(x + start, n, heads->step, offset, points);
        heads->hash = hash_of(points, n, heads->step, factors);
        fetch_next(sent + start);
        pack(points, n, bits, out + start * bits / 8);
        if (isfinite(heads->step)) values_of(points, n, heads->step, offset, sent + start);
        else memmove(sent + start, x + start, (size_t)n * sizeof *x);
    }
}

/* distances receives one number for each row, infinite if it cannot be read; out may be NULL. */
WIDE void gossip_read(const head *heads, const uint8_t *in, const float *near, const int32_t *sizes,
                      long rows, int bits, float offset, const uint32_t *factors, float *distances,
                      float *out) {
    uint32_t points[ROW];
    uint8_t low[ROW];
    int unused = 32 - bits;
    for (long row = 0, start = 0; row < rows; start += sizes[row++], heads++) {
        long n = sizes[row];
        int far = 0;
        points_of(near + start, n, heads->step, offset, points);
        fetch_next(near + start);
        unpack(in + start * bits / 8, n, bits, low);
        for (long i = 0; i < n; i++) {
            int difference = (int)((low[i] - points[i]) << unused) >> unused;
            int size_of = difference < 0 ? -difference : difference;
            points[i] += (uint32_t)difference;
            far = size_of > far ? size_of : far;
        }
        if (out) fetch_next(out + start);
        int right = isfinite(heads->step) && hash_of(points, n, heads->step, factors) == heads->hash;
        *distances++ = right ? (float)far * heads->step : INFINITY;
        if (out) values_of(points, n, heads->step, offset, out + start);
    }
}
