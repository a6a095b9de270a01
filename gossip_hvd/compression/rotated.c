/* The loops of rotated.py. A block is 16 rows of 8 values. */

#include "../buffer/floats.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This processor would write other messages than little-endian ones do."
#endif

#define ROWS 16
#define LANES 8
#define BLOCK (ROWS * LANES)
#define SMALLEST 27 /* exponents of float32 */
#define NOT_FINITE 255
#define NAN_SCALE 0x7fc0
#define HAS_ZEROS 0x8000

#define INLINE static inline __attribute__((always_inline))
#define EACH_ROW _Pragma("GCC unroll 16") for (int r = 0; r < ROWS; r++)

typedef float Floats __attribute__((vector_size(4 * LANES)));
typedef int32_t Ints __attribute__((vector_size(4 * LANES)));
typedef uint32_t Words __attribute__((vector_size(4 * LANES)));
typedef uint16_t Plane __attribute__((vector_size(2 * LANES)));

static const Ints LANE = {0, 1, 2, 3, 4, 5, 6, 7};

INLINE void draw_signs(Words *signs, uint32_t first) {
    Words w = (Words)LANE + first;
    w = (w ^ w >> 16) * 0x85ebca6bu;
    w = (w ^ w >> 13) * 0xc2b2ae35u;
    *signs = w ^ w >> 16;
}

/* D: row r takes its signs from bit `first` + r. */
INLINE void flip(Floats *x, const Words *signs, int first) {
    EACH_ROW x[r] = (Floats)((Words)x[r] ^ *signs >> (first + r) << 31);
}

/* G: `mirrors` has the cosines, then the sines, for the pairs of values that are 64 apart. */
INLINE void reflect(Floats *x, const float *mirrors) {
    for (int r = 0; r < ROWS / 2; r++) {
        Floats a = x[r], b = x[r + ROWS / 2], c, s;
        memcpy(&c, mirrors + r * LANES, sizeof c);
        memcpy(&s, mirrors + r * LANES + BLOCK / 2, sizeof s);
        x[r] = c * a + s * b, x[r + ROWS / 2] = s * a - c * b;
    }
}

/* H: sums and differences of values that are 1, 2, 4, ... 64 apart. */
INLINE void hadamard(Floats *x) {
    EACH_ROW {
        Floats v = x[r];
        v = (Floats){v[1], v[0], v[3], v[2], v[5], v[4], v[7], v[6]} +
            v * (Floats){1, -1, 1, -1, 1, -1, 1, -1};
        v = (Floats){v[2], v[3], v[0], v[1], v[6], v[7], v[4], v[5]} +
            v * (Floats){1, 1, -1, -1, 1, 1, -1, -1};
        x[r] = (Floats){v[4], v[5], v[6], v[7], v[0], v[1], v[2], v[3]} +
               v * (Floats){1, 1, 1, 1, -1, -1, -1, -1};
    }
    _Pragma("GCC unroll 4") for (int apart = 1; apart < ROWS; apart *= 2) EACH_ROW {
        if (r & apart) continue;
        Floats a = x[r], b = x[r + apart];
        x[r] = a + b, x[r + apart] = a - b;
    }
}

INLINE float total(const Floats *sums) {
    float sum = (*sums)[0];
    for (int lane = 1; lane < LANES; lane++) sum += (*sums)[lane];
    return sum;
}

/* Fills the levels of a block whose largest value has this exponent; returns its scale. */
INLINE uint32_t round_block(Floats *x, Ints *levels, uint32_t exponent, int bits, float step,
                            const float *mirrors, uint32_t first) {
    int top = (1 << bits) - 1;
    Floats squares = {0}, products = {0};
    Words signs;
    draw_signs(&signs, first);
    exponent = exponent > 253 ? 253 : exponent;
    EACH_ROW x[r] *= value_of((254 - exponent) << 23), squares += x[r] * x[r];
    flip(x, &signs, 0), hadamard(x), flip(x, &signs, ROWS), reflect(x, mirrors), hadamard(x);
    float energy = total(&squares), factor = 1 / (step * __builtin_sqrtf(BLOCK * energy));
    EACH_ROW {
        Ints level = __builtin_convertvector(x[r] * factor + (float)(1 << (bits - 1)), Ints);
        level &= level > 0;
        levels[r] = (level | (level > top)) & top;
        products += x[r] * __builtin_convertvector(2 * levels[r] - top, Floats);
    }
    return (bits_of(energy / total(&products)) + ((exponent - 127) << 23) + 0x8000) >> 16;
}

INLINE void write_block(const float *values, int count, int bits, const float *steps,
                        const float *mirrors, uint32_t first, uint8_t *out) {
    Floats x[ROWS];
    Ints levels[ROWS], zeros = {0};
    if (count == BLOCK) memcpy(x, values, sizeof x);
    else memcpy(memset(x, 0, sizeof x), values, 4 * (size_t)count);
    EACH_ROW zeros |= ((Words)x[r] << 1 == 0) & (LANE + r * LANES < count) & 1 << r;
    int has_zeros = 0;
    for (int lane = 0; lane < LANES; lane++) has_zeros |= zeros[lane];
    int left = bits - !!has_zeros;
    uint32_t exponent = bits_of(largest_of((const float *)x, BLOCK)) >> 23;
    uint16_t scale = exponent == NOT_FINITE ? NAN_SCALE : 0;
    if (exponent < SMALLEST || exponent == NOT_FINITE) memset(levels, 0, sizeof levels);
    else scale = (uint16_t)round_block(x, levels, exponent, left, steps[left - 1], mirrors, first);
    scale |= has_zeros ? HAS_ZEROS : 0;
    memcpy(out, &scale, 2);
    for (int bit = 0; bit < bits; bit++) {
        Ints gathered = {0};
        EACH_ROW gathered |= (levels[r] >> bit & 1) << r;
        Plane plane = __builtin_convertvector(bit < left ? gathered : zeros, Plane);
        memcpy(out + 2 + bit * sizeof plane, &plane, sizeof plane);
    }
}

INLINE void read_block(float *values, int count, int bits, const float *mirrors, uint32_t first,
                       const uint8_t *in) {
    uint16_t scale;
    memcpy(&scale, in, 2);
    int left = bits - !!(scale & HAS_ZEROS);
    Ints levels[ROWS], zeros = {0};
    EACH_ROW levels[r] = zeros;
    for (int bit = bits - 1; bit >= 0; bit--) {
        Plane plane;
        memcpy(&plane, in + 2 + bit * sizeof plane, sizeof plane);
        Ints gathered = __builtin_convertvector(plane, Ints);
        if (bit == left) zeros = gathered;
        else EACH_ROW levels[r] = 2 * levels[r] + (gathered >> r & 1);
    }
    Floats x[ROWS];
    Words signs;
    draw_signs(&signs, first);
    EACH_ROW x[r] = __builtin_convertvector(2 * levels[r] - ((1 << left) - 1), Floats);
    hadamard(x), reflect(x, mirrors), flip(x, &signs, ROWS), hadamard(x), flip(x, &signs, 0);
    float factor = value_of((uint32_t)(scale & ~HAS_ZEROS) << 16);
    EACH_ROW x[r] = (Floats)((Ints)(x[r] * factor) & ((zeros >> r & 1) - 1));
    if (count == BLOCK) memcpy(values, x, sizeof x);
    else memcpy(values, x, 4 * (size_t)count);
}

/* `pieces` has the start and the stop of each; the message begins with their keys. */
FAST void gossip_rotate(const float *x, uint8_t *message, const int64_t *pieces, long count,
                        int bits, const float *mirrors, const float *steps) {
    uint8_t *out = message + 4 * count;
    for (; count--; pieces += 2, message += 4) {
        uint32_t first;
        memcpy(&first, message, 4);
        for (int64_t at = pieces[0]; at < pieces[1]; at += BLOCK, first += BLOCK) {
            int size = pieces[1] - at < BLOCK ? (int)(pieces[1] - at) : BLOCK;
            write_block(x + at, size, bits, steps, mirrors, first, out);
            out += 2 + bits * sizeof(Plane);
        }
    }
}

FAST void gossip_unrotate(float *x, const uint8_t *message, const int64_t *pieces, long count,
                          int bits, const float *mirrors) {
    const uint8_t *in = message + 4 * count;
    for (; count--; pieces += 2, message += 4) {
        uint32_t first;
        memcpy(&first, message, 4);
        for (int64_t at = pieces[0]; at < pieces[1]; at += BLOCK, first += BLOCK) {
            int size = pieces[1] - at < BLOCK ? (int)(pieces[1] - at) : BLOCK;
            read_block(x + at, size, bits, mirrors, first, in);
            in += 2 + bits * sizeof(Plane);
        }
    }
}
