/* PyTorch's SGD and Adam for float32 on the CPU, rounded as its own kernels round. They write the
   new weights to `results`, and change nothing else. See torch/core/step/predicted_step.py. */

#define fmaf __builtin_fmaf

/* Old x86 processors have no fused multiply-add; ask `gossip_usable` before any other function. */
#ifdef __x86_64__
#define WITH_FMA __attribute__((target("avx2,fma")))
int gossip_usable(void) { return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"); }
#else
#define WITH_FMA
int gossip_usable(void) { return 1; }
#endif

/* `n` values of one parameter and of its state, from index `first` on; their result begins at index
   `at`. `m` is the momentum, `v` Adam's second moment and `largest` AMSGrad's; each may be null. */
typedef struct {
    long n, first, at;
    const float *x, *m, *v, *largest;
} Piece;

/* The pieces are the same in every step, while the gradient of each piece is a new tensor. */
#define BUCKET long count, const Piece *pieces, const float *const *gradients, float *results

/* Each operation is a loop over a block that stays in the cache, so memory is read once. A block is
   so short that the processor waits for the memory of several arrays at the same time. */
enum { BLOCK = 64, LANES = 16, PAGE = 1024 };
#define BLOCKS                                                                    \
    const float *gradient;                                                        \
    float *out;                                                                   \
    for (Piece p; count-- && (p = *pieces++, gradient = *gradients++, 1);)        \
        for (long size; (out = results + p.at, size = p.n < BLOCK ? p.n : BLOCK); \
             p.n -= size, p.first += size, p.at += size)
#define EACH for (long i = p.first, j = 0; j < size; i++, j++)

WITH_FMA void gossip_sgd(BUCKET, float scale, float decay, float momentum, float undamped,
                         float nesterov, float lr) {
    float g[BLOCK], b[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(p.x[i], decay, g[j]);
        if (momentum && p.m) EACH b[j] = fmaf(g[j], undamped, p.m[i] * momentum);
        const float *d = momentum && p.m ? b : g;
        if (nesterov) EACH out[j] = fmaf(fmaf(d[j], momentum, g[j]), -lr, p.x[i]);
        else EACH out[j] = fmaf(d[j], -lr, p.x[i]);
    }
}

/* Adam's second moment, but not less than `least`. */
WITH_FMA void gossip_variance(BUCKET, float scale, float decay, float beta2, float rest2,
                              float amsgrad, float least) {
    float g[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(p.x[i], decay, g[j]);
        EACH g[j] = fmaf(rest2 * g[j], g[j], p.v[i] * beta2);
        if (amsgrad) EACH g[j] = p.largest[i] > g[j] ? p.largest[i] : g[j];
        EACH out[j] = least > g[j] ? least : g[j];
    }
}

/* `out` holds the square root of the second moment, which MKL does not round as IEEE 754 does. */
WITH_FMA void gossip_adam(BUCKET, float scale, float decay, float kept, float rest1, float bias2,
                          float eps, float rate) {
    float g[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(p.x[i], decay, g[j]);
        if (rest1 < 0.5f) EACH g[j] = fmaf(rest1, g[j] - p.m[i], p.m[i]);
        else EACH g[j] = fmaf(rest1 - 1, g[j] - p.m[i], g[j]);
        EACH out[j] = p.x[i] * kept + -rate * g[j] / (out[j] / bias2 + eps);
    }
}

/* Both in one pass, for PyTorch's fused kernel, whose square root is that of IEEE 754. */
WITH_FMA void gossip_fused_adam(BUCKET, float scale, float decay, float beta2, float rest2,
                                float amsgrad, float least, float kept, float rest1, float bias2,
                                float eps, float rate) {
    float g[BLOCK], v[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(p.x[i], decay, g[j]);
        EACH v[j] = fmaf(rest2 * g[j], g[j], p.v[i] * beta2);
        if (amsgrad) EACH v[j] = p.largest[i] > v[j] ? p.largest[i] : v[j];
        EACH v[j] = __builtin_sqrtf(least > v[j] ? least : v[j]);
        if (rest1 < 0.5f) EACH g[j] = fmaf(rest1, g[j] - p.m[i], p.m[i]);
        else EACH g[j] = fmaf(rest1 - 1, g[j] - p.m[i], g[j]);
        EACH out[j] = p.x[i] * kept + -rate * g[j] / (v[j] / bias2 + eps);
    }
}

/* The squared norm of each array, summed in double precision. */
WITH_FMA void gossip_squares(long count, const float *const *arrays, const long *sizes,
                             double *out) {
    for (long k = 0; k < count; k++) {
        const float *x = arrays[k];
        double sums[LANES] = {0}, total = 0;
        long i = 0;
        for (; i + LANES <= sizes[k]; i += LANES) {
            __builtin_prefetch(x + i + PAGE, 0, 2); /* The processor's own stops at a page's end. */
            _Pragma("GCC unroll 4") for (long j = 0; j < LANES; j++)
                sums[j] = __builtin_fma(x[i + j], x[i + j], sums[j]);
        }
        for (; i < sizes[k]; i++) total += (double)x[i] * x[i];
        for (long j = 0; j < LANES; j++) total += sums[j];
        out[k] = total;
    }
}
