/* Calls every C loop on seeded values and prints a digest of each result, to compare processors.
 * A NaN's sign differs between processors and means nothing, so all NaNs count as one. */

#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

#define N (3 * 512 + 48)

int gossip_blend(long, float, float, const float *, const float *, float *);
int gossip_halve(long, const float *, const float *, float *);
int gossip_blend_predicted(long, float, float, const float *, const float *, float *);
int gossip_halve_predicted(long, const float *, const float *, float *);
int gossip_blend_scattered(long, const long *, float *const *, float, float, int, const float *,
                           const float *);
int gossip_difference(long, float, const float *, const float *, float *);
int gossip_add_difference(long, float, const float *, const float *, const float *, float *);
int gossip_add_bfloat16_difference(long, float, const float *, const uint16_t *, const uint16_t *,
                                   float *);
int gossip_add_scattered(long, const long *, float *const *, float, const float *, const float *);
int gossip_add_twice(long, const float *, float *, float *);
int gossip_add_ahead(long, float, const float *, float *, float *, float *);
int gossip_finite(long, const float *);
int gossip_unsent(long, const float *, const float *, const float *, float *);
int gossip_sparse_merge(long, float, float, float, float, float, const float *, const float *,
                        float *, float *, float *);
void gossip_mean(long, long, const float *const *, float *);
int gossip_usable(void);
#define BUCKET long, const void *, const float *const *, float *
void gossip_sgd(BUCKET, float, float, float, float, float, float);
void gossip_variance(BUCKET, float, float, float, float, float, float);
void gossip_adam(BUCKET, float, float, float, float, float, float, float);
void gossip_fused_adam(BUCKET, float, float, float, float, float, float, float, float, float, float,
                       float);
void gossip_squares(long, const float *const *, const long *, double *);
#define MESSAGE uint8_t *, const int32_t *, long, int, float, const uint32_t *, float *, float *, int
void gossip_write(MESSAGE, const float *, float);
void gossip_read(MESSAGE, float *);
int gossip_mix(MESSAGE, const float *, float, int, float *, float, long, const long *,
               float *const *);
void gossip_round(long, const int32_t *, const float *, float, float, const float *, float *);
void gossip_scale(const float *, uint8_t *, long, int, int, uint32_t);
void gossip_unscale(float *, const uint8_t *, long, int, int);
void gossip_scale_mean(long, const long *, float *const *, uint8_t *, long, int, uint32_t, long,
                       const uint8_t *const *);
void gossip_unscale_into(long, const long *, float *const *, const uint8_t *, long, int);
typedef void Encode(const float *, long, uint8_t *, long, long, int, uint32_t);
typedef void Decode(float *, long, const uint8_t *, long, long, int);
Encode gossip_encode_range, gossip_encode_levels;
Decode gossip_decode_range, gossip_decode_levels;
#define NORMALIZED Encode *, Decode *, int
void gossip_normalized_mean(NORMALIZED, const uint16_t *, uint8_t *, long, long, const long *,
                            float *const *, uint32_t, long, const uint8_t *const *);
void gossip_normalized_into(NORMALIZED, const uint16_t *, const uint8_t *, long, long, const long *,
                            float *const *);
void gossip_normalized_learn(NORMALIZED, uint16_t *, const uint8_t *, long, long, long);
void gossip_depths(long, const float *, const uint16_t *, float, double *);
int gossip_compact(const uint8_t *, uint8_t *, const uint8_t *, long, long, long, long);
int gossip_expand(uint8_t *, const uint8_t *, const uint8_t *, long, long, long, long);
void gossip_rotate(const float *, uint8_t *, const int64_t *, long, int, const float *,
                   const float *);
void gossip_unrotate(float *, const uint8_t *, const int64_t *, long, int, const float *);
void gossip_select(const float *, uint8_t *, int, int, int, int, int);
void gossip_scatter(float *, const uint8_t *, int, int, int, int, int, float);
void gossip_clipped_sum(float *, const uint8_t *const *, int, int, int, int, int, int,
                        const float *, float);
void gossip_lead_remove(long, float *, float *);
void gossip_lead_add(long, float *, float *, float, float, float);
void gossip_lead_swap(long, const float *, float *);
double gossip_pump(int (*)(int, int, intptr_t, int *, void *), intptr_t, int, int, double, double);

static float x[N], r[N], s[N], out[N], mirrors[128];
static uint32_t factors[512], state = 1;
static uint8_t message[2 * N];
static const char *kind;

static uint32_t draw(void) { return state = state * 1664525u + 1013904223u; }

static float near_zero(void) { return (float)((int32_t)draw() >> 8) * 0x1p-23f; }

static void bytes(const char *name, int detail, const void *data, size_t size) {
    uint64_t digest = 14695981039346656037u;
    for (size_t i = 0; i < size; i++) digest = (digest ^ ((const uint8_t *)data)[i]) * 1099511628211u;
    printf("%s %s %d %016llx\n", kind, name, detail, (unsigned long long)digest);
}

static void floats(const char *name, int detail, const float *values, size_t count) {
    static float plain[N];
    for (size_t i = 0; i < count; i++) plain[i] = isnan(values[i]) ? NAN : values[i];
    bytes(name, detail, plain, 4 * count);
}

static void mix(void) {
    float copy[N];
    floats("blend", gossip_blend(N, 0.3f, 0.7f, x, r, out), out, N);
    floats("halve", gossip_halve(N, x, r, out), out, N);
    floats("blend_predicted", gossip_blend_predicted(N, 0.3f, 0.7f, s, r, out), out, N);
    floats("halve_predicted", gossip_halve_predicted(N, s, r, out), out, N);
    const long places[] = {100, 3, 0, 500, 0, 112};
    float *tensors[] = {out, out + 200};
    floats("scattered", gossip_blend_scattered(2, places, tensors, 0.3f, 0.7f, 0, s, r), out, N);
    floats("add_scattered", gossip_add_scattered(2, places, tensors, 0.3f, s, r), out, N);
    floats("add_scattered", gossip_add_scattered(2, places, tensors, 1, NULL, r), out, N);
    floats("difference", gossip_difference(N, 0.3f, r, s, out), out, N);
    floats("add_difference", gossip_add_difference(N, 0.3f, x, r, s, out), out, N);
    uint16_t halves[2][N];
    for (long i = 0; i < N; i++) {
        uint32_t bits[2];
        memcpy(bits, r + i, 4), memcpy(bits + 1, s + i, 4);
        halves[0][i] = (uint16_t)(bits[0] >> 16), halves[1][i] = (uint16_t)(bits[1] >> 16);
    }
    int finite = gossip_add_bfloat16_difference(N, 0.3f, x, halves[0], halves[1], out);
    floats("add_bfloat16_difference", finite, out, N);
    floats("add_twice", gossip_add_twice(N, r, out, copy), copy, N);
    float ahead[N];
    memcpy(ahead, s, sizeof ahead);
    floats("add_ahead", gossip_add_ahead(N, 0.75f, r, out, copy, ahead), copy, N);
    floats("finite", gossip_finite(N, x), x, N);
    gossip_mean(N, 3, (const float *[]){x, r, s}, out);
    floats("mean", 3, out, N);
    float residual[N];
    floats("unsent", gossip_unsent(N, x, r, s, residual), residual, N);
    int is_finite = gossip_sparse_merge(N, 1.2f, 0.7f, 1.4f, 0.475f, 0.5f, r, s, out, copy, residual);
    floats("merged", is_finite, out, N), floats("shared", 0, copy, N);
    floats("residual", 0, residual, N);
}

static void lead(void) {
    float ahead[N];
    memcpy(out, x, sizeof out), memcpy(ahead, s, sizeof ahead);
    gossip_lead_remove(N, out, ahead);
    floats("lead_remove", 0, out, N);
    gossip_lead_swap(N, r, ahead);
    floats("lead_swap", 0, ahead, N);
    gossip_lead_add(N, out, ahead, 2.7f, -0.3f, 1);
    floats("lead_add", 0, out, N);
}

static void optimizers(void) {
    if (!gossip_usable()) return;
    struct { long n, first, at; float *arrays[4]; } piece = {N - 1, 1, 0, {x, s, s, x}};
    const float *gradients[] = {r};
    double square;
    gossip_squares(1, (const float *[]){x}, &piece.n, &square);
    floats("squares", 0, &(float){(float)square}, 1);
    gossip_sgd(1, &piece, gradients, out, 0.5f, 0.01f, 0.9f, 1, 1, 0.1f);
    floats("sgd", 0, out, N);
    gossip_variance(1, &piece, gradients, out, 0.5f, 0.01f, 0.99f, 0.01f, 1, 0x1p-126f);
    floats("variance", 0, out, N);
    gossip_adam(1, &piece, gradients, out, 0.5f, 0.01f, 0.999f, 0.1f, 0.3f, 1e-8f, 0.1f);
    floats("adam", 0, out, N);
    gossip_fused_adam(1, &piece, gradients, out, 0.5f, 0.01f, 0.99f, 0.01f, 1, 0x1p-126f, 0.999f,
                      0.1f, 0.3f, 1e-8f, 0.1f);
    floats("fused_adam", 0, out, N);
}

static void residues(int bits, float size) {
    float distances[4] = {size / 32, size / 32, size / 4096, size / 32}, near[N];
    float reach = (float)(1 << (bits - 1)) - 2.5f;
    const int32_t sizes[4] = {512, 48, 512, 512};
    gossip_write(message, sizes, 4, bits, 0.3f, factors, near, distances, 1, r, reach);
    gossip_write(message, sizes, 4, bits, 0.3f, factors, out, distances, 2, x, reach);
    floats("write", bits, out, N);
    gossip_round(4, sizes, distances, 0x1p-126f, 0x1.8p16f, x, out);
    floats("round", bits, out, N);
    gossip_read(message, sizes, 4, bits, 0.3f, factors, near, distances, 2, out);
    floats("read", bits, out, N);
    floats("distances", bits, distances, 4);
    const long place[] = {N, 0, 0};
    memcpy(out, r, sizeof out);
    int is_finite = gossip_mix(message, sizes, 4, bits, 0.3f, factors, near, distances, 2, x, 0.5f,
                               1, NULL, 0, 1, place, (float *[]){out});
    floats("mix", is_finite, out, N);
    /* Nobody reads a row with a value that is not finite. */
    if (gossip_finite(N, x)) bytes("message", bits, message, 4 * 8 + N * bits / 8);
}

static void blocks(int bits) {
    static const float steps[] = {1.596f, .9957f, .586f, .3352f, .1881f, .1041f, .0569f, .0308f};
    static const int64_t pieces[] = {0, 700, 704, N};
    gossip_scale(x, message, N, 16, bits, 12345);
    bytes("scale", bits, message, N / 16 + N * bits / 8);
    gossip_unscale(out, message, N, 16, bits);
    floats("unscale", bits, out, N);
    gossip_rotate(x, message, pieces, 2, bits, mirrors, steps);
    bytes("rotate", bits, message, sizeof message);
    gossip_unrotate(out, message, pieces, 2, bits, mirrors);
    floats("unrotate", bits, out, N);
}

static void means(int bits) {
    static const long places[] = {700, 0, 0, N - 704, 704, 704};
    static uint8_t received[2][2 * N];
    gossip_scale(r, received[0], N, 16, bits, 1);
    gossip_scale(s, received[1], N, 16, bits, 2);
    for (int count = 0; count <= 2; count++) {
        gossip_scale_mean(2, places, (float *[]){x, x}, message, N, bits, 12345, count,
                          (const uint8_t *[]){received[0], received[1]});
        bytes("scale_mean", 10 * bits + count, message, N / 16 + N * bits / 8);
    }
    memcpy(out, s, sizeof out);
    gossip_unscale_into(2, places, (float *[]){out, out}, message, N, bits);
    floats("unscale_into", bits, out, N);
}

static void normalized(Encode *encode, Decode *decode, int bits) {
    static const long places[] = {700, 0, 0, N - 704, 704, 704};
    static uint8_t received[2 * N];
    uint16_t squares[N];
    for (int i = 0; i < N; i++) squares[i] = (uint16_t)(0x3800 + (draw() >> 21));
    memset(message, 0, sizeof message), memset(received, 0, sizeof received);
    gossip_normalized_mean(encode, decode, bits, squares, received, N, 2, places,
                           (float *[]){r, r}, 1, 0, NULL);
    gossip_normalized_mean(encode, decode, bits, squares, message, N, 2, places, (float *[]){x, x},
                           12345, 1, (const uint8_t *[]){received});
    bytes("normalized_mean", bits, message, sizeof message);
    memcpy(out, s, sizeof out);
    gossip_normalized_into(encode, decode, bits, squares, message, N, 2, places,
                           (float *[]){out, out});
    floats("normalized_into", bits, out, N);
    gossip_normalized_learn(encode, decode, bits, squares, message, N, 0, 1);
    bytes("normalized_learn", bits, squares, sizeof squares);
    double sums[2] = {0};
    gossip_depths(N, r, squares, 28, sums);
    bytes("depths", bits, sums, sizeof sums);
}

static void ranges(void) {
    memset(message, 0, sizeof message);
    gossip_encode_levels(x, N, message, N, 0, 3, 0);
    gossip_decode_levels(out, N, message, N, 0, 3);
    floats("levels", 5, out, N);
    gossip_encode_range(x, N, message, N, 0, 4, 12345);
    gossip_decode_range(out, N, message, N, 0, 4);
    floats("range", 4, out, N);
    normalized(gossip_encode_levels, gossip_decode_levels, 3);
    normalized(gossip_encode_range, gossip_decode_range, 4);
}

static void empty_blocks(void) {
    static const uint8_t empty[9];
    static uint8_t compact[2 * N], expanded[2 * N];
    const long count = N / 16, start = (count + 7) / 8;
    gossip_scale(x, message, N, 16, 4, 12345);
    memset(message + 10, 0, 20), memset(message + count + 8 * 10, 0, 8 * 20);
    int filled = gossip_compact(message, compact, empty, count, 1, 8, start);
    bytes("compact", filled, compact, (size_t)(start + 9 * filled));
    gossip_expand(expanded, compact, empty, count, 1, 8, start);
    bytes("expand", filled, expanded, (size_t)(9 * count));
}

static void largest(int k, int low) {
    int nbytes = 4 + (k * (3 + low) + ((N - 1) >> low) + 7) / 8;
    gossip_select(x, message, 1, N, nbytes, k, low);
    bytes("select", k, message, (size_t)nbytes);
    memcpy(out, s, sizeof out);
    gossip_scatter(out, message, 1, N, nbytes, k, low, 0.3f);
    floats("scatter", k, out, N);
    gossip_select(r, message + nbytes, 1, N, nbytes, k, low);
    gossip_select(s, message + 2 * nbytes, 1, N, nbytes, k, low);
    const uint8_t *messages[] = {message, message + nbytes, message + 2 * nbytes};
    gossip_clipped_sum(out, messages, 1, N, nbytes, k, low, 3, (float[]){.5f, .2f, .3f}, 0.4f);
    floats("clipped_sum", k, out, N);
}

static int probe(int source, int tag, intptr_t comm, int *found, void *status) {
    printf("pump %d %d %llx\n", source, tag, (unsigned long long)comm);
    memset(status, 0, 32);
    return *found = 0;
}

int main(void) {
    static const char *kinds[] = {"usual", "small", "subnormal", "huge", "special"};
    static const float sizes[] = {1, 0x1p-98f, 0x1p-126f, 0x1.fp127f, 1};
    static const float special[] = {0.0f, -0.0f, INFINITY, -INFINITY, NAN, 0x1p-149f};
    for (int i = 0; i < 512; i++) factors[i] = draw() | 1;
    for (int i = 0; i < 64; i++) {
        float t = ((float)i + 0.5f) / 128;
        mirrors[i] = (1 - t * t) / (1 + t * t), mirrors[64 + i] = 2 * t / (1 + t * t);
    }
    for (int k = 0; k < 5; k++) {
        kind = kinds[k];
        for (int i = 0; i < N; i++) {
            x[i] = near_zero() * sizes[k];
            r[i] = x[i] + near_zero() * (sizes[k] / 64);
            s[i] = near_zero() * sizes[k];
        }
        for (int i = 0; k == 4 && i < 6; i++) x[150 * i] = r[150 * i] = s[300 * i] = special[i];
        mix();
        lead();
        optimizers();
        for (int bits = 4; bits <= 8; bits += 2) residues(bits, sizes[k]);
        for (int bits = 2; bits <= 8; bits++) blocks(bits), means(bits);
        ranges();
        empty_blocks();
        largest(12, 7);
        largest(100, 3);
    }
    return !(gossip_pump(probe, 0x7f1234567890, -1, -2, 1e9, 1e9) >= 0);
}
