/* A link with latency and packet loss, for kernels without netem.
 *
 *     cable HOST_DEVICE SWITCH_DEVICE FILE
 *
 * Makes two tap devices and passes each frame to the other one. FILE holds the delay of each
 * direction in seconds and the probability that a packet towards the switch is lost; it is read
 * again while the cable runs. The devices hand over TCP's packets in bursts of up to 64 KiB, which
 * saves processor time. A lost packet is cut out of its burst.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/if.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define LONGEST_FRAME 66000
#define IP_AT (sizeof(struct virtio_net_hdr) + 14)
#define REREAD 0.02
#define IDLE 0.25 /* seconds; waking takes processor time from the hosts */

typedef struct Frame {
    struct Frame *later;
    double entered;
    size_t length;
    char data[];
} Frame;

typedef struct {
    int from, to;
    Frame *oldest, **end;
} Direction;

static double delay, loss;

static double seconds(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static int open_device(const char *name) {
    struct ifreq device = {0};
    snprintf(device.ifr_name, sizeof device.ifr_name, "%s", name);
    device.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR;
    int file = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (file >= 0 && !ioctl(file, TUNSETIFF, &device) &&
        !ioctl(file, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
        return file;
    perror("cable: /dev/net/tun");
    exit(EXIT_FAILURE);
}

/* The cable ends when its file is removed. */
static void read_settings(const char *path) {
    FILE *file = fopen(path, "r");
    if (!file) exit(EXIT_SUCCESS);
    double values[2];
    if (fscanf(file, "%lf %lf", values, values + 1) == 2) delay = values[0], loss = values[1];
    fclose(file);
}

/* Writes the bytes from `start` to `stop` of a burst's payload as a burst of their own. */
static void write_range(int device, const Frame *frame, size_t headers, size_t start, size_t stop) {
    if (start >= stop) return;
    _Alignas(4) char copy[256];
    memcpy(copy, frame->data, headers);
    struct virtio_net_hdr *offload = (void *)copy;
    struct iphdr *ip = (void *)(copy + IP_AT);
    struct tcphdr *tcp = (void *)(copy + IP_AT + 4 * ip->ihl);
    if (stop - start <= offload->gso_size) offload->gso_type = offload->gso_size = 0;
    if (headers + stop < frame->length) tcp->fin = tcp->psh = 0;
    tcp->seq = htonl(ntohl(tcp->seq) + (uint32_t)start);
    ip->tot_len = htons((uint16_t)(headers - IP_AT + stop - start));
    ip->check = 0;
    uint16_t words[30];
    uint32_t sum = 0;
    memcpy(words, ip, 4 * ip->ihl);
    for (unsigned i = 0; i < 2 * ip->ihl; i++) sum += words[i];
    ip->check = (uint16_t) ~(sum % 0xffff); /* TCP's own sum is offloaded, and never checked. */
    struct iovec parts[] = {{copy, headers}, {(char *)frame->data + headers + start, stop - start}};
    (void)!writev(device, parts, 2);
}

static void deliver(int device, const Frame *frame, double chance) {
    const struct virtio_net_hdr *offload = (const void *)frame->data;
    if (!chance || offload->gso_type != VIRTIO_NET_HDR_GSO_TCPV4) {
        if (drand48() >= chance) (void)!write(device, frame->data, frame->length);
        return;
    }
    const struct iphdr *ip = (const void *)(frame->data + IP_AT);
    const struct tcphdr *tcp = (const void *)(frame->data + IP_AT + 4 * ip->ihl);
    size_t headers = IP_AT + 4 * ip->ihl + 4 * tcp->doff, payload = frame->length - headers;
    size_t start = 0;
    for (size_t at = 0; at < payload; at += offload->gso_size)
        if (drand48() < chance) {
            write_range(device, frame, headers, start, at);
            start = at + offload->gso_size;
        }
    write_range(device, frame, headers, start, payload);
}

/* Takes in some frames and delivers those that are due; returns when the next one is. */
static double advance(Direction *way, double chance) {
    for (int taken = 0; taken < 64; taken++) {
        Frame *frame = malloc(sizeof(Frame) + LONGEST_FRAME);
        ssize_t length = read(way->from, frame->data, LONGEST_FRAME);
        if (length <= 0) {
            free(frame);
            break;
        }
        frame = realloc(frame, sizeof(Frame) + (size_t)length);
        *frame = (Frame){.entered = seconds(), .length = (size_t)length};
        *way->end = frame;
        way->end = &frame->later;
    }
    double now = seconds();
    for (Frame *frame; (frame = way->oldest); free(frame)) {
        if (frame->entered + delay > now) return frame->entered + delay;
        deliver(way->to, frame, chance);
        if (!(way->oldest = frame->later)) way->end = &way->oldest;
    }
    return now + IDLE;
}

int main(int count, char **words) {
    if (count != 4) {
        fprintf(stderr, "usage: cable HOST_DEVICE SWITCH_DEVICE FILE\n");
        return EXIT_FAILURE;
    }
    int host = open_device(words[1]), port = open_device(words[2]);
    Direction out = {host, port, NULL, &out.oldest}, in = {port, host, NULL, &in.oldest};
    srand48(getpid());
    if (daemon(1, 0)) return EXIT_FAILURE; /* The caller goes on once the devices exist. */
    for (double read_at = 0;;) {
        if (seconds() > read_at + REREAD) read_settings(words[3]), read_at = seconds();
        double first = advance(&out, loss), second = advance(&in, 0);
        double left = (first < second ? first : second) - seconds();
        left = left < 0 ? 0 : left < IDLE ? left : IDLE;
        struct timespec timeout = {0, (long)(left * 1e9)};
        struct pollfd devices[] = {{host, POLLIN, 0}, {port, POLLIN, 0}};
        ppoll(devices, 2, &timeout, NULL);
        if ((devices[0].revents | devices[1].revents) & POLLERR)
            usleep((useconds_t)(1e6 * (left < REREAD ? left : REREAD)));
    }
}
