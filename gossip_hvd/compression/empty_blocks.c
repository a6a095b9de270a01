/* The loops of empty_blocks.py. `empty` is the head and the body of an empty record, and `start`
   the index of the first record in the compact form. */

#include "../buffer/floats.h"

#define INLINE static inline __attribute__((always_inline))

/* With constant sizes, a comparison or a copy is a few instructions instead of a call. */
#define WITH_SIZES(loop)                          \
    (head == 1 && body == 8    ? loop(1, 8)       \
     : head == 1 && body == 14 ? loop(1, 14)      \
     : head == 0 && body == 17 ? loop(0, 17)      \
                               : loop(head, body))

INLINE int compact(const uint8_t *heads, uint8_t *flags, uint8_t *to, const uint8_t *empty,
                   long count, size_t head, size_t body) {
    const uint8_t *bodies = heads + count * head;
    int filled = 0;
    memset(flags, 0, (size_t)(count + 7) / 8);
    for (long i = 0; i < count; i++, heads += head, bodies += body) {
        if (!memcmp(heads, empty, head) && !memcmp(bodies, empty + head, body)) continue;
        flags[i / 8] |= (uint8_t)(1 << i % 8);
        memcpy(to, heads, head);
        memcpy(to + head, bodies, body);
        to += head + body, filled++;
    }
    return filled;
}

INLINE int expand(uint8_t *heads, const uint8_t *flags, const uint8_t *from, const uint8_t *empty,
                  long count, size_t head, size_t body) {
    uint8_t *bodies = heads + count * head;
    for (long i = 0; i < count; i++, heads += head, bodies += body) {
        int is_filled = flags[i / 8] >> i % 8 & 1;
        const uint8_t *record = is_filled ? from : empty;
        memcpy(heads, record, head);
        memcpy(bodies, record + head, body);
        from += is_filled * (head + body);
    }
    return 0;
}

/* Returns the number of records that are not empty. */
int gossip_compact(const uint8_t *message, uint8_t *out, const uint8_t *empty, long count,
                   long head, long body, long start) {
#define COMPACT(head, body) compact(message, out, out + start, empty, count, head, body)
    return WITH_SIZES(COMPACT);
}

int gossip_expand(uint8_t *message, const uint8_t *in, const uint8_t *empty, long count, long head,
                  long body, long start) {
#define EXPAND(head, body) expand(message, in, in + start, empty, count, head, body)
    return WITH_SIZES(EXPAND);
}
