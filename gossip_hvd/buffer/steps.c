/* PyTorch's SGD and Adam for float32 on the CPU, rounded as its own kernels round. They write the
   new weights to `out`, and change nothing else. See torch/core/step/predicted_step.py. */

#define fmaf __builtin_fmaf

/* Old x86 processors have no fused multiply-add; ask `gossip_usable` before any other function. */
#ifdef __x86_64__
#define WITH_FMA __attribute__((target("avx2,fma")))
int gossip_usable(void) { return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"); }
#else
#define WITH_FMA
int gossip_usable(void) { return 1; }
#endif

/* Each operation is a loop over a block that stays in the cache, so memory is read once. */
enum { BLOCK = 256 };
#define BLOCKS for (long at = 0, stop; stop = n - at < BLOCK ? n : at + BLOCK, at < n; at = stop)
#define EACH for (long i = at, j = 0; i < stop; i++, j++)

typedef const float *restrict in;

/* `buffer` is null in the first step. */
WITH_FMA void gossip_sgd(long n, float *restrict out, in x, in gradient, in buffer, float scale,
                         float decay, float momentum, float undamped, float nesterov, float lr) {
    float g[BLOCK], b[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(x[i], decay, g[j]);
        if (buffer) EACH b[j] = fmaf(g[j], undamped, buffer[i] * momentum);
        const float *d = buffer ? b : g;
        if (nesterov) EACH out[i] = fmaf(fmaf(d[j], momentum, g[j]), -lr, x[i]);
        else EACH out[i] = fmaf(d[j], -lr, x[i]);
    }
}

/* Adam's second moment; `largest` is AMSGrad's, or null. */
WITH_FMA void gossip_variance(long n, float *restrict out, in x, in gradient, in v, in largest,
                              float scale, float decay, float beta2, float rest2) {
    float g[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(x[i], decay, g[j]);
        EACH out[i] = fmaf(rest2 * g[j], g[j], v[i] * beta2);
        if (largest) EACH out[i] = largest[i] > out[i] ? largest[i] : out[i];
    }
}

/* `out` holds the square root of the second moment, which MKL does not round as IEEE 754 does. */
WITH_FMA void gossip_adam(long n, float *restrict out, in x, in gradient, in m, float scale,
                          float decay, float kept, float rest1, float bias2, float eps, float size) {
    float g[BLOCK];
    BLOCKS {
        EACH g[j] = gradient[i] * scale;
        if (decay) EACH g[j] = fmaf(x[i], decay, g[j]);
        if (rest1 < 0.5f) EACH g[j] = fmaf(rest1, g[j] - m[i], m[i]);
        else EACH g[j] = fmaf(rest1 - 1, g[j] - m[i], g[j]);
        EACH out[i] = x[i] * kept + -size * g[j] / (out[i] / bias2 + eps);
    }
}
