/* The largest magnitude among floats of each width, as its bits; see host.py. */

#include "../buffer/floats.h"

/* Without its sign bit a float is ordered as an integer is, and NaN is above infinity. */
#define PEAK(bits)                                                      \
    FAST int64_t gossip_peak_##bits(long n, const int##bits##_t *x) {   \
        int##bits##_t largest = 0;                                      \
        for (long i = 0; i < n; i++) {                                  \
            int##bits##_t size = x[i] & INT##bits##_MAX;                \
            largest = size > largest ? size : largest;                  \
        }                                                               \
        return largest;                                                 \
    }

PEAK(16)
PEAK(32)
PEAK(64)
