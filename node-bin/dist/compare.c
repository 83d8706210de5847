// Replaces musl's byte-by-byte memcmp, which is five times slower than glibc's for typical key lengths.
#include <stddef.h>
#include <stdint.h>

static uint64_t word(const unsigned char *at) {
    uint64_t word;
    __builtin_memcpy(&word, at, sizeof word);
    return word;
}

int memcmp(const void *left, const void *right, size_t length) {
    const unsigned char *l = left, *r = right;
    while (length >= 32 && ((word(l) ^ word(r)) | (word(l + 8) ^ word(r + 8)) | (word(l + 16) ^ word(r + 16)) |
                            (word(l + 24) ^ word(r + 24))) == 0) {
        l += 32, r += 32, length -= 32;
    }
    for (; length >= 8; l += 8, r += 8, length -= 8) {
        // Byte-swap, so that the first byte is the most significant.
        uint64_t a = __builtin_bswap64(word(l)), b = __builtin_bswap64(word(r));
        if (a != b) return a < b ? -1 : 1;
    }
    for (; length > 0; l++, r++, length--) {
        if (*l != *r) return *l - *r;
    }
    return 0;
}

int bcmp(const void *left, const void *right, size_t length) {
    return memcmp(left, right, length);
}
