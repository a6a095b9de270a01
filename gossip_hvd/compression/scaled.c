/* The loops of scaled.py. A message has all scales, then all integers. */

#include <math.h>

#include "../buffer/floats.h"

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "This processor would write other messages than little-endian ones do."
#endif

#define NOT_FINITE 255
#define BATCH 512 /* values that go through one loop after the other */
#define BLOCK 16  /* values that share a scale, unless they are float64 in memory */

/* The part of a message that begins at one of its blocks. */
typedef struct {
    uint8_t *scales, *integers;
    int block, bits;
} Cursor;

static inline Cursor start_of(const uint8_t *message, long size, int block, int bits) {
    return (Cursor){(uint8_t *)message, (uint8_t *)message + size / block, block, bits};
}

static inline Cursor behind(Cursor at, long values) {
    at.scales += values / at.block;
    at.integers += values / 8 * at.bits;
    return at;
}

/* Any processor, any values ---------------------------------------------------------------- */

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

FAST static void encode_portably(const float *x, long size, Cursor to, uint32_t first) {
    uint8_t *scales = to.scales, *out = to.integers, bytes[BATCH];
    uint64_t words[BATCH / 8];
    int block = to.block, bits = to.bits;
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

FAST static void decode_portably(float *x, long size, Cursor from) {
    const uint8_t *scales = from.scales, *in = from.integers;
    int block = from.block, bits = from.bits;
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

/* AVX2, finite values: they stay in registers from the load to the store ------------------- */

#define GROUP (8 * BLOCK) /* values whose scales fill one register */
#define AHEAD 1024        /* values by which loads from memory are started early */

#if defined(__x86_64__) && defined(__GNUC__)
#include <immintrin.h>

#define HAS_AVX2 __builtin_cpu_supports("avx2")
#define AVX2 __attribute__((target("avx2")))
#define UNROLLED _Pragma("GCC unroll 8")
#define ALL(number) _mm256_set1_epi32((int)(number))
#define LOAD(address) _mm256_loadu_si256((const __m256i *)(address))

/* `scale_of` for the eight blocks of a group, but without the limit NOT_FINITE. */
AVX2 static inline __m256i scales_of(const float *x, int most) {
    __m256i m[8], size = ALL(0x7fffffff);
    UNROLLED for (int i = 0; i < 8; i++, x += BLOCK) {
        __builtin_prefetch(x + AHEAD, 0, 2);
        m[i] = _mm256_max_epu32(LOAD(x) & size, LOAD(x + 8) & size);
    }
    /* Each step halves the candidates of a block, and joins two registers. */
    UNROLLED for (int i = 0; i < 8; i += 2)
        m[i] = _mm256_max_epu32(_mm256_unpacklo_epi32(m[i], m[i + 1]),
                                _mm256_unpackhi_epi32(m[i], m[i + 1]));
    UNROLLED for (int i = 0; i < 8; i += 4)
        m[i] = _mm256_max_epu32(_mm256_unpacklo_epi64(m[i], m[i + 2]),
                                _mm256_unpackhi_epi64(m[i], m[i + 2]));
    __m256i largest = _mm256_max_epu32(_mm256_permute2x128_si256(m[0], m[4], 0x20),
                                       _mm256_permute2x128_si256(m[0], m[4], 0x31));
    __m256 step = _mm256_div_ps((__m256)largest, _mm256_set1_ps((float)most));
    __m256i exponents = _mm256_srli_epi32(_mm256_add_epi32((__m256i)step, ALL(0x7fffff)), 23);
    return _mm256_max_epu32(exponents, ALL(16));
}

/* Rounds eight values to integers from -most to most; `word` has the numbers for `chance_of`. */
AVX2 static inline __m256i rounded(const float *x, __m256 factor, __m256i word) {
    word = _mm256_mullo_epi32(word ^ _mm256_srli_epi32(word, 16), ALL(0x85ebca6bu));
    word = _mm256_mullo_epi32(word ^ _mm256_srli_epi32(word, 13), ALL(0xc2b2ae35u));
    __m256i fine = _mm256_cvttps_epi32(_mm256_mul_ps(_mm256_loadu_ps(x), factor));
    return _mm256_srai_epi32(_mm256_add_epi32(fine, _mm256_srli_epi32(word, 16)), 16);
}

/* `packed` for 32 bytes; each half of the result begins with its 2 * `bits` bytes. */
AVX2 static inline __m256i packed_32(__m256i w, int bits) {
    if (bits == 8) return w;
    w = _mm256_maddubs_epi16(_mm256_set1_epi16((short)(1 | 256 << bits)), w);
    w = _mm256_madd_epi16(w, ALL(1 | 65536 << 2 * bits));
    __m256i high = _mm256_sllv_epi64(_mm256_srli_epi64(w, 32), _mm256_set1_epi64x(4 * bits));
    w = (w & _mm256_set1_epi64x(0xffffffff)) | high;
    __m256i index = _mm256_set_epi64x(0x0f0e0d0c0b0a0908, 0x0706050403020100, 0x0f0e0d0c0b0a0908,
                                      0x0706050403020100);
    __m256i is_second = _mm256_cmpgt_epi8(index, _mm256_set1_epi8((char)(bits - 1)));
    __m256i gap = is_second & _mm256_set1_epi8((char)(8 - bits));
    return _mm256_shuffle_epi8(w, _mm256_add_epi8(index, gap));
}

/* Encodes whole groups up to one that is not finite; returns the number of their values. */
AVX2 static long encode_avx2(const float *x, long size, Cursor to, uint32_t first) {
    int bits = to.bits, most = (1 << (bits - 1)) - 1;
    __m256i word = _mm256_add_epi32(ALL(first), _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
    __m256i in_order = _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7);
    uint8_t bytes[GROUP + 16];
    long done = 0;
    for (; done + GROUP <= size; done += GROUP, x += GROUP) {
        __m256i scales = scales_of(x, most);
        if (_mm256_movemask_epi8(_mm256_cmpgt_epi32(scales, ALL(NOT_FINITE - 1)))) break;
        __m256 factors = (__m256)_mm256_slli_epi32(_mm256_sub_epi32(ALL(270), scales), 23);
        for (int part = 0; part < GROUP / 32; part++) {
            __m256i r[4];
            UNROLLED for (int i = 0; i < 4; i++, word = _mm256_add_epi32(word, ALL(8))) {
                __m256 factor = _mm256_permutevar8x32_ps(factors, ALL(2 * part + i / 2));
                r[i] = rounded(x + 32 * part + 8 * i, factor, word);
            }
            __m256i w = _mm256_packs_epi16(_mm256_packs_epi32(r[0], r[1]),
                                           _mm256_packs_epi32(r[2], r[3]));
            w = _mm256_permutevar8x32_epi32(w, in_order);
            w = packed_32(_mm256_add_epi8(w, _mm256_set1_epi8((char)most)), bits);
            /* A store may end 12 bytes behind its part, which is harmless before another group. */
            uint8_t *out = (done + 2 * GROUP <= size ? to.integers : bytes) + 4 * part * bits;
            _mm_storeu_si128((__m128i *)out, _mm256_castsi256_si128(w));
            _mm_storeu_si128((__m128i *)(out + 2 * bits), _mm256_extracti128_si256(w, 1));
        }
        if (done + 2 * GROUP > size) memcpy(to.integers, bytes, (size_t)(GROUP / 8 * bits));
        __m128i words = _mm_packus_epi32(_mm256_castsi256_si128(scales),
                                         _mm256_extracti128_si256(scales, 1));
        _mm_storel_epi64((__m128i *)to.scales, _mm_packus_epi16(words, words));
        to.scales += GROUP / BLOCK, to.integers += GROUP / 8 * bits;
    }
    return done;
}

/* Decodes blocks up to one that is not finite; returns the number of their values.
   It loads eight bytes at a time, and none from `end` on. */
AVX2 static long decode_avx2(float *x, long size, Cursor from, const uint8_t *end) {
    int bits = from.bits;
    __m256i first_bit = _mm256_mullo_epi32(_mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7), ALL(bits));
    __m256i first_byte = _mm256_srli_epi32(first_bit, 3), shifts = first_bit & ALL(7);
    __m256i two_bytes = _mm256_add_epi32(_mm256_mullo_epi32(first_byte, ALL(0x101)), ALL(0x100));
    __m256i mask = ALL((1 << bits) - 1), most = ALL((1 << (bits - 1)) - 1);
    long done = 0;
    for (; done < size && end - from.integers >= bits + 8 && *from.scales != NOT_FINITE;) {
        __m256 step = (__m256)_mm256_slli_epi32(ALL(*from.scales++), 23);
        __builtin_prefetch(x + done + AHEAD, 1, 2);
        UNROLLED for (int half = 0; half < 2; half++, done += 8, from.integers += bits) {
            long long eight;
            memcpy(&eight, from.integers, 8);
            __m256i w = _mm256_shuffle_epi8(_mm256_set1_epi64x(eight), two_bytes);
            w = _mm256_sub_epi32(_mm256_srlv_epi32(w, shifts) & mask, most);
            _mm256_storeu_ps(x + done, _mm256_mul_ps(_mm256_cvtepi32_ps(w), step));
        }
    }
    return done;
}
#else
#define HAS_AVX2 0
#define encode_avx2(x, size, to, first) 0
#define decode_avx2(x, size, from, end) 0
#endif

/* Whole blocks, each by the fastest loop that takes it ------------------------------------- */

static void encode(const float *x, long size, Cursor to, uint32_t first) {
    int has_fast_loop = HAS_AVX2 && to.block == BLOCK;
    for (long at = 0, n; at < size; at += n) {
        uint32_t number = first + (uint32_t)at;
        n = has_fast_loop ? encode_avx2(x + at, size - at, behind(to, at), number) : 0;
        if (n) continue;
        n = has_fast_loop && size - at > GROUP ? GROUP : size - at;
        encode_portably(x + at, n, behind(to, at), number);
    }
}

static void decode(float *x, long size, Cursor from, const uint8_t *end) {
    int has_fast_loop = HAS_AVX2 && from.block == BLOCK;
    for (long at = 0, n; at < size; at += n) {
        n = has_fast_loop ? decode_avx2(x + at, size - at, behind(from, at), end) : 0;
        if (n) continue;
        n = has_fast_loop && size - at > GROUP ? GROUP : size - at;
        decode_portably(x + at, n, behind(from, at));
    }
}

void gossip_scale(const float *x, uint8_t *message, long size, int block, int bits,
                  uint32_t first) {
    encode(x, size, start_of(message, size, block, bits), first);
}

void gossip_unscale(float *x, const uint8_t *message, long size, int block, int bits) {
    Cursor from = start_of(message, size, block, bits);
    decode(x, size, from, behind(from, size).integers);
}

/* See `BlockCodec.range_loops`. */
void gossip_encode_range(const float *x, long n, uint8_t *message, long size, long at, int bits,
                         uint32_t first) {
    encode(x, n, behind(start_of(message, size, BLOCK, bits), at), first + (uint32_t)at);
}

void gossip_decode_range(float *x, long n, const uint8_t *message, long size, long at, int bits) {
    Cursor from = start_of(message, size, BLOCK, bits);
    decode(x, n, behind(from, at), behind(from, size).integers);
}

/* An all-reduce of float32 tensors where they lie; zeros fill a tensor's last block --------- */

/* Messages of `size` values: the one to write, and the `count` that are averaged into it. */
typedef struct {
    uint8_t *out;
    const uint8_t *const *received;
    long count, size;
    int bits;
    uint32_t first;
} Mean;

/* Encodes the mean of x and the received values from index `at` on; n is at most BATCH. */
FAST static void encode_mean(const Mean *mean, const float *x, long n, long at) {
    _Alignas(64) float values[BATCH];
    _Alignas(64) double total[BATCH];
    long terms = mean->count + 1;
    for (long i = 0; i < n; i += BLOCK) __builtin_prefetch(x + i + AHEAD, 0, 2);
    for (long j = 0; j < mean->count; j++) {
        Cursor from = start_of(mean->received[j], mean->size, BLOCK, mean->bits);
        decode(values, n, behind(from, at), behind(from, mean->size).integers);
        if (j) EACH total[i] += values[i];
        else if (terms > 2) EACH total[i] = (double)x[i] + values[i];
    }
    if (terms == 2) EACH values[i] = (float)(((double)x[i] + values[i]) * 0.5);
    else EACH values[i] = (float)(total[i] / (double)terms);
    Cursor to = start_of(mean->out, mean->size, BLOCK, mean->bits);
    encode(values, n, behind(to, at), mean->first + (uint32_t)at);
}

static void encode_blocks(const Mean *mean, const float *x, long n, long at) {
    if (!mean->count) {
        Cursor to = start_of(mean->out, mean->size, BLOCK, mean->bits);
        encode(x, n, behind(to, at), mean->first + (uint32_t)at);
        return;
    }
    for (long i = 0; i < n; i += BATCH)
        encode_mean(mean, x + i, n - i < BATCH ? n - i : BATCH, at + i);
}

/* Encodes the mean of a chunk's tensors and of `messages` received ones, which may be none. */
void gossip_scale_mean(long count, const Place *places, float *const *tensors, uint8_t *out,
                       long size, int bits, uint32_t first, long messages,
                       const uint8_t *const *received) {
    Mean mean = {out, received, messages, size, bits, first};
    for (long k = 0; k < count; k++) {
        const float *x = tensors[k] + places[k].first;
        long rest = places[k].n % BLOCK, whole = places[k].n - rest;
        encode_blocks(&mean, x, whole, places[k].at);
        if (!rest) continue;
        float last[BLOCK] = {0};
        memcpy(last, x + whole, (size_t)rest * sizeof *x);
        encode_blocks(&mean, last, BLOCK, places[k].at + whole);
    }
}

/* Decodes a message into a chunk's tensors. */
void gossip_unscale_into(long count, const Place *places, float *const *tensors,
                         const uint8_t *message, long size, int bits) {
    Cursor from = start_of(message, size, BLOCK, bits);
    const uint8_t *end = behind(from, size).integers;
    for (long k = 0; k < count; k++) {
        float *x = tensors[k] + places[k].first, last[BLOCK];
        long rest = places[k].n % BLOCK, whole = places[k].n - rest;
        decode(x, whole, behind(from, places[k].at), end);
        if (!rest) continue;
        decode(last, BLOCK, behind(from, places[k].at + whole), end);
        memcpy(x + whole, last, (size_t)rest * sizeof *x);
    }
}
