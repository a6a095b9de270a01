/* Fails, and names the cause, if this compiler's float arithmetic is not that of IEEE 754. */

#include <math.h>
#include <stdio.h>

#include "floats.h"

/* Volatile, so that the operations are made when the program runs. */
static volatile float third = 1.0f / 3, near_one = 1 + 0x1p-12f, five = 5, tiny = 0x1p-126f;
static volatile float minus_zero = -0.0f, infinite = INFINITY;

/* WIDE, as the loops are: only some of its versions have a fused multiply-add. */
WIDE const char *gossip_fault(void) {
    float x = near_one, far = infinite;
    if (bits_of((third + 12582912.0f) - 12582912.0f) != 0) return "it reorders sums";
    if (bits_of(x * x - 1.0f) != 0x3a000000) return "it fuses products and sums";
    if (bits_of(five / 3.0f) != 0x3fd55555) return "it divides by reciprocals";
    if (isfinite(far) || !isnan(far - far)) return "it assumes finite values";
    if (bits_of(minus_zero + 0.0f) != 0) return "it ignores the sign of zero";
    if (bits_of(tiny * 0.5f) != 0x00400000) return "it turns on flush-to-zero";
    return NULL;
}

int main(void) {
    const char *fault = gossip_fault();
    if (fault) fprintf(stderr, "fast-math: %s\n", fault);
    return fault != NULL;
}
