/* What all loops of this package share. */

#include <float.h>
#include <stdint.h>
#include <string.h>

#if FLT_EVAL_METHOD != 0
#error "This processor rounds float32 results later than NumPy does."
#endif

/* A wrapper around the compiler may overrule the flags of setup.py. */
#if __FAST_MATH__ || __FINITE_MATH_ONLY__ || __ASSOCIATIVE_MATH__ || __RECIPROCAL_MATH__ || \
    __NO_SIGNED_ZEROS__
#error "This compiler insists on fast-math, which changes the results."
#endif

#if defined(__x86_64__) && defined(__GNUC__) && !defined(__clang__)
#define FAST __attribute__((target_clones("avx2", "default")))
#else
#define FAST
#endif

/* For loops that the processor limits; those that wait for memory gain nothing from AVX-512. */
#if defined(__x86_64__) && __GNUC__ >= 12 && !defined(__clang__)
#define WIDE __attribute__((target_clones("arch=x86-64-v4", "avx2", "default")))
#else
#define WIDE FAST
#endif

static inline uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return bits;
}

static inline float value_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, 4);
    return value;
}

/* Without its sign bit a float is ordered as an integer is, and compilers know how to hurry here. */
static inline uint32_t larger(uint32_t largest, float value) {
    uint32_t size = bits_of(value) & 0x7fffffff;
    return size > largest ? size : largest;
}

static inline float largest_of(const float *x, long n) {
    uint32_t largest = 0;
    for (long i = 0; i < n; i++) largest = larger(largest, x[i]);
    return value_of(largest);
}

/* Two arrays may be the same one, but never overlap in part. */
#ifdef __clang__
#define EACH _Pragma("clang loop vectorize(assume_safety)") for (long i = 0; i < n; i++)
#else
#define EACH _Pragma("GCC ivdep") for (long i = 0; i < n; i++)
#endif

/* r - s, and 0 for equal infinities; without a branch, which would keep the loop from vectors. */
static inline float apart(float r, float s) {
    return value_of(bits_of(r - s) & -(uint32_t)((r != s) | (r - s == 0)));
}

/* `n` values of a tensor from index `first` on, which have the index `at` in their chunk. */
typedef struct { long n, first, at; } Place;
