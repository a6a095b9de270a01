/* The loops of scaled.py, with the same bits. A message has all scales, then all integers. */

#include <math.h>

#include "../buffer/floats.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This processor would write other messages than NumPy does."
#endif

#define NOT_FINITE 255
#define BATCH 512 /* values that go through one loop after the other */

static inline uint32_t scale_of(const float *x, int block, int most) {
    uint32_t scale = (bits_of(largest_of(x, block) / (float)most) + 0x7fffff) >> 23;
    return scale > NOT_FINITE ? NOT_FINITE : scale < 16 ? 16 : scale;
}

static inline int32_t chance_of(uint32_t word) {
    word = (word ^ word >> 16) * 0x85ebca6bu;
    word = (word ^ word >> 13) * 0xc2b2ae35u;
    return (int32_t)(word >> 16);
}

/* The low bits of eight bytes, end to end: neighbours join in pairs, three times. */
static inline uint64_t packed(uint64_t w, int bits) {
    w = (w & 0x00ff00ff00ff00ff) | (w >> 8 & 0x00ff00ff00ff00ff) << bits;
    w = (w & 0x0000ffff0000ffff) | (w >> 16 & 0x0000ffff0000ffff) << 2 * bits;
    return (w & 0xffffffff) | w >> 32 << 4 * bits;
}

static inline uint64_t unpacked(uint64_t w, int bits) {
    uint64_t four = (1ull << 4 * bits) - 1;
    uint64_t two = ((1ull << 2 * bits) - 1) * 0x0000000100000001;
    uint64_t one = ((1ull << bits) - 1) * 0x0001000100010001;
    w = (w & four) | (w >> 4 * bits & four) << 32;
    w = (w & two) | (w >> 2 * bits & two) << 16;
    return (w & one) | (w >> bits & one) << 8;
}

WIDE void gossip_scale(const float *x, uint8_t *scales, long size, int block, int bits,
                       uint32_t first) {
    uint8_t *out = scales + size / block, bytes[BATCH];
    uint64_t words[BATCH / 8];
    int32_t fine[BATCH], most = (1 << (bits - 1)) - 1;
    for (; size > 0; size -= BATCH, x += BATCH, first += BATCH, out += BATCH / 8 * bits) {
        int n = size < BATCH ? (int)size : BATCH;
        for (int start = 0; start < n; start += block) {
            uint32_t scale = scale_of(x + start, block, most);
            float factor = value_of((270 - scale) << 23);
            *scales++ = (uint8_t)scale;
            for (int i = start; i < start + block; i++)
                fine[i] = scale == NOT_FINITE ? (x[i] != 0) << 16 : (int32_t)(x[i] * factor);
        }
        for (int i = 0; i < n; i++)
            ((uint8_t *)words)[i] = (uint8_t)((fine[i] + chance_of(first + i) + (most << 16)) >> 16);
        for (int i = 0; i < n / 8; i++) words[i] = packed(words[i], bits);
        for (int i = 0; i < n / 8; i++) memcpy(bytes + i * bits, words + i, 8);
        memcpy(out, bytes, (size_t)(n / 8 * bits));
    }
}

WIDE void gossip_unscale(float *x, const uint8_t *scales, long size, int block, int bits) {
    const uint8_t *in = scales + size / block;
    uint8_t bytes[BATCH] = {0};
    uint64_t words[BATCH / 8];
    int most = (1 << (bits - 1)) - 1;
    for (; size > 0; size -= BATCH, x += BATCH, in += BATCH / 8 * bits) {
        int n = size < BATCH ? (int)size : BATCH;
        memcpy(bytes, in, (size_t)(n / 8 * bits));
        for (int i = 0; i < n / 8; i++) memcpy(words + i, bytes + i * bits, 8);
        for (int i = 0; i < n / 8; i++) words[i] = unpacked(words[i], bits);
        for (int i = 0; i < n; i++) x[i] = (float)(((uint8_t *)words)[i] - most);
        for (int start = 0; start < n; start += block) {
            uint32_t scale = *scales++;
            if (scale == NOT_FINITE)
                for (int i = start; i < start + block; i++) x[i] = x[i] != 0 ? NAN : 0;
            else
                for (int i = start; i < start + block; i++) x[i] *= value_of(scale << 23);
        }
    }
}
