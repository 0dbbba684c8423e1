/* The guest of the drill of VMMs. Each boot checks what the boot before it has written, writes the next generation, and then
   works without end. `tools/jobs/src/drill/vmms/console.rs` reads its lines.

   Each part of the disk begins with a block of the generation and one of the load. The mark follows them in the first part. */

enum { LOAD_SECTOR = 8, GENERATION_SECTOR = 16 };

static void say(const char *what, u32 count, const u32 *numbers)
{
    put("UNIBODY-GUEST OK ");
    put(what);
    for (u32 i = 0; i < count; i++) {
        put(" ");
        put_hex(numbers[i]);
    }
    put("\n");
}

/* Latencies in units of 64 cycles. Each power of two has 32 buckets. */
static u32 latencies[28 * 32], timed;

static void timed_request(u32 type, u32 sector)
{
    u64 began = __builtin_ia32_rdtsc();
    request(type, sector);
    u32 units = (__builtin_ia32_rdtsc() - began) >> 6, shift = 0;
    while (units >> shift >= 64) shift++;
    latencies[shift * 32 + (units >> shift)]++;
    timed++;
}

/* The highest latency of the bucket that has the 99th percentile. */
static u32 p99(void)
{
    u32 bucket = 28 * 32, above = 0;
    while (bucket && above <= timed / 100) above += latencies[--bucket];
    u32 shift = bucket < 64 ? 0 : bucket / 32 - 1;
    return ((bucket - shift * 32 + 1) << shift) - 1;
}

static void fill(u32 seed, u32 n)
{
    for (u32 i = 0; i < BLOCK / 4; i++) block[i] = word(seed, n << 16 | i);
}

static u32 holds(u32 seed, u32 n)
{
    for (u32 i = 0; i < BLOCK / 4; i++) if (block[i] != word(seed, n << 16 | i)) return 0;
    return 1;
}

static void pass_on(u32 seed, u32 stride)
{
    request(TYPE_IN, GENERATION_SECTOR);
    say("began", 0, 0);
    u32 generation = block[0] == seed ? block[1] : 0, is_right = 1;
    for (u32 n = 0; generation && n < BLOCKS; n++) {
        request(TYPE_IN, n * stride);
        is_right &= holds(seed + generation, n);
    }
    say(is_right ? "found" : "differs", 1, &generation);
    generation++;
    write_blocks(seed + generation, stride);
    block[0] = seed;
    block[1] = generation;
    request(TYPE_OUT, GENERATION_SECTOR);
    request(TYPE_FLUSH, 0);
    say("wrote", 1, &generation);
}

/* The load writes blocks and reads them back. Its flushes are too rare to reach the 99th percentile. Every 2^28 cycles it prints
   its requests so far, its clock in units of 2^16 cycles, and their p99. Then it also looks at the power button of QEMU's q35. */
static void __attribute__((noreturn)) relay(u32 seed, u32 stride)
{
    pass_on(seed, stride);
    outw(0x602, 0x100);
    u32 has_button = inw(0x602) == 0x100, told = 0;
    seed ^= __builtin_ia32_rdtsc();
    for (u32 round = 0;; round++) {
        for (u32 n = 0; n < BLOCKS; n++) {
            fill(seed + round, n);
            timed_request(TYPE_OUT, n * stride + LOAD_SECTOR);
        }
        if (round % 256 == 255) timed_request(TYPE_FLUSH, 0);
        for (u32 n = 0; n < BLOCKS; n++) {
            timed_request(TYPE_IN, n * stride + LOAD_SECTOR);
            if (!holds(seed + round, n)) fail("content differs in round", round);
        }
        u32 clock = __builtin_ia32_rdtsc() >> 16;
        if (clock - told < 1 << 12) continue;
        told = clock;
        say("load", 3, (const u32[]){ timed, clock, p99() });
        if (has_button && inw(0x600) & 0x100) power_off();
    }
}
