/* The arithmetic of lead.py for n values, with the same bits: x are the weights, a is the lead. */

#include "../../buffer/floats.h"

/* Weights that are mapped from a file may begin at any byte. */
typedef float __attribute__((aligned(1))) value;

/* Compilers vectorize this, but no branch around a float's arithmetic. */
static inline float either(int first, float x, float y) {
    return value_of((bits_of(x) & -(uint32_t)first) | (bits_of(y) & ~-(uint32_t)first));
}

static inline float difference(float x, float y) { return either(x == y, 0, x - y); }

FAST void gossip_lead_remove(long n, value *restrict x, value *restrict a) {
    for (long i = 0; i < n; i++) a[i] = x[i] -= a[i];
}

/* `ahead` is s c, `further` is s - 1, and `adds` says whether the weights get the new lead. */
FAST void gossip_lead_add(long n, value *restrict x, value *restrict a, float ahead, float further,
                          float adds) {
    for (long i = 0; i < n; i++) {
        float move = difference(x[i], a[i]), lead = move * ahead;
        float replica = either(further != 0, x[i] + move * further, x[i]);
        a[i] = lead, x[i] = either(adds != 0, replica + lead, replica);
    }
}

FAST void gossip_lead_swap(long n, const value *restrict x, value *restrict a) {
    for (long i = 0; i < n; i++) a[i] = difference(x[i], a[i]);
}
