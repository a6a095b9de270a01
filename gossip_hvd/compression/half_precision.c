/* The loop of half_precision.py in one pass; the same operations, so the same bits. */

#include <math.h>

#include "../buffer/floats.h"

WIDE void gossip_round(long rows, const int32_t *sizes, const float *margins, float least,
                       float magic, const float *values, float *out) {
    for (long row = 0; row < rows; row++) {
        long n = sizes[row];
        float margin = margins[row];
        EACH {
            uint32_t exponent = bits_of(fabsf(values[i]) + margin) & 0x7f800000;
            float once = value_of(exponent > bits_of(least) ? exponent : bits_of(least)) * magic;
            float twice = once + once;
            float rounded = (((values[i] + once) - once) + twice) - twice;
            uint32_t is_finite = -(uint32_t)(bits_of(twice) < 0x7f800000);
            out[i] = value_of((bits_of(rounded) & is_finite) | (bits_of(values[i]) & ~is_finite));
        }
        values += n, out += n;
    }
}
