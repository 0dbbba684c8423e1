/* A guest of a few KiB that checks a virtio-blk disk and prints the result in one line on the serial port. The kernel command
   line selects what it does:

   write TOKEN   writes blocks derived from the token, flushes, reads them back and powers off
   verify TOKEN  only reads the blocks, and powers off
   hold TOKEN    is `write` without the power-off: the VM stays, and ignores the power button
   yield TOKEN   is `hold` for Cloud Hypervisor: it releases every PCI device that the VMM wants to remove
   live TOKEN    verifies if the disk has blocks of this token, writes them otherwise, and stays; it obeys QEMU's power button
   save TOKEN    is `live`, and writes, flushes and reads once more after the power button
   work TOKEN    writes, flushes and reads back without end, with new content in each round, and prints each round's number
   roam TOKEN    is a silent `work` that also checks its memory, answers `call`, and fails if it boots a second time
   call MAC      needs no disk: it sends frames to a roaming guest, and prints a dot for each answer

   The guest does as little as possible, because it also has to run where every instruction of the processor is emulated. It
   polls the used ring and takes no interrupt except that of the power button. It uses one queue, one request at a time, and 4
   blocks of 4 KiB that are far apart. Every wait is bounded. It supports only the modern virtio-pci interface. */

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

static inline void outb(u16 port, u8 value) { __asm__ volatile("outb %0, %1" : : "a"(value), "Nd"(port) : "memory"); }
static inline void outw(u16 port, u16 value) { __asm__ volatile("outw %0, %1" : : "a"(value), "Nd"(port) : "memory"); }
static inline void outl(u16 port, u32 value) { __asm__ volatile("outl %0, %1" : : "a"(value), "Nd"(port) : "memory"); }
static inline u8 inb(u16 port) { u8 value; __asm__ volatile("inb %1, %0" : "=a"(value) : "Nd"(port) : "memory"); return value; }
static inline u16 inw(u16 port) { u16 value; __asm__ volatile("inw %1, %0" : "=a"(value) : "Nd"(port) : "memory"); return value; }
static inline u32 inl(u16 port) { u32 value; __asm__ volatile("inl %1, %0" : "=a"(value) : "Nd"(port) : "memory"); return value; }
/* A locked instruction orders the memory accesses before and after it. mfence would need SSE2. */
static inline void barrier(void) { __asm__ volatile("lock; addl $0, (%%esp)" : : : "memory", "cc"); }

/* ---- serial port ---- */

static void put_char(char c)
{
    for (u32 spin = 0; spin < 10000 && !(inb(0x3fd) & 0x20); spin++) { }
    outb(0x3f8, c);
}

static void put(const char *text)
{
    while (*text) put_char(*text++);
}

static void put_hex(u32 value)
{
    for (int shift = 28; shift >= 0; shift -= 4) put_char("0123456789abcdef"[value >> shift & 15]);
}

static void __attribute__((noreturn)) power_off(void)
{
    outb(0x600, 0x34);   /* Cloud Hypervisor: sleep type 5, enable */
    outw(0x604, 0x2000); /* QEMU's q35: the same in its ACPI control register */
    for (;;) __asm__ volatile("cli; hlt");
}

static void __attribute__((noreturn)) fail(const char *what, u32 detail)
{
    put("UNIBODY-GUEST FAIL ");
    put(what);
    put(" ");
    put_hex(detail);
    put("\n");
    power_off();
}

/* ---- functions that the compiler may call implicitly ---- */

void *memset(void *target, int value, u32 count)
{
    void *start = target;
    __asm__ volatile("rep stosb" : "+D"(target), "+c"(count) : "a"(value) : "memory");
    return start;
}

/* ---- PCI by its two ports ---- */

static u32 pci_read(u32 device, u32 offset)
{
    outl(0xcf8, 0x80000000u | device | (offset & 0xfc));
    return inl(0xcfc);
}

static void pci_write(u32 device, u32 offset, u32 value)
{
    outl(0xcf8, 0x80000000u | device | (offset & 0xfc));
    outl(0xcfc, value);
}

static u8 pci_read8(u32 device, u32 offset)
{
    return pci_read(device, offset) >> (offset & 3) * 8;
}

enum { NET = 1, DISK = 2 };

/* The first virtio device of a kind on this bus or behind its bridges; 0 if there is none (the host bridge is device 0). */
static u32 find_device(u32 kind, u32 bus, u32 depth)
{
    for (u32 slot = 0; slot < 32; slot++) {
        for (u32 function = 0; function < 8; function++) {
            u32 device = bus << 16 | slot << 11 | function << 8;
            u32 id = pci_read(device, 0);
            if (id == 0xffffffff) {
                if (function == 0) break;
                continue;
            }
            /* Modern, or transitional with the modern interface beside the old one. */
            if (id == ((0x1040 + kind) << 16 | 0x1af4) || id == ((0xfff + kind) << 16 | 0x1af4)) return device;
            u8 header = pci_read8(device, 0x0e);
            if ((header & 0x7f) == 1 && depth < 3) {
                u32 below = pci_read8(device, 0x19);
                u32 found = below > bus ? find_device(kind, below, depth + 1) : 0;
                if (found) return found;
            }
            if (function == 0 && !(header & 0x80)) break;
        }
        /* Behind a PCI Express port there is one slot only. */
        if (depth) break;
    }
    return 0;
}

/* ---- addresses above 4 GiB, which this 32-bit guest can reach only with paging ---- */

static u64 directory[2][512] __attribute__((aligned(4096)));
static u64 directories[4] __attribute__((aligned(32)));

/* Maps one such page of 2 MiB at the end of the first GiB. The rest of that and the last GiB stay as they are. */
static u8 *map_high(u64 address)
{
    for (u32 i = 0; i < 512; i++) {
        directory[0][i] = i < 511 ? i << 21 | 0x83 : (address & ~0x1fffffull) | 0x93;
        directory[1][i] = 0xc0000000u | i << 21 | 0x93;
    }
    directories[0] = (u32)directory[0] | 1;
    directories[3] = (u32)directory[1] | 1;
    __asm__ volatile("mov %%cr4, %%eax; or $0x20, %%eax; mov %%eax, %%cr4; mov %0, %%cr3;"
                     "mov %%cr0, %%eax; or $0x80000000, %%eax; mov %%eax, %%cr0" : : "r"(directories) : "eax", "memory");
    return (u8 *)(511 << 21 | ((u32)address & 0x1fffff));
}

/* ---- virtio ---- */

enum { QUEUE_SIZE = 8, BLOCK = 4096, BLOCKS = 4, TYPE_IN = 0, TYPE_OUT = 1, TYPE_FLUSH = 4 };
enum { ACKNOWLEDGE = 1, DRIVER = 2, DRIVER_OK = 4, FEATURES_OK = 8, FLUSH_FEATURE = 1 << 9 };

struct descriptor { u64 address; u32 length; u16 flags; u16 next; };

struct queue {
    struct descriptor table[QUEUE_SIZE] __attribute__((aligned(4096)));
    volatile u16 available[3 + QUEUE_SIZE] __attribute__((aligned(4096)));          /* flags, index, ring, event */
    volatile u32 used[1 + 2 * QUEUE_SIZE + 1] __attribute__((aligned(4096)));       /* flags and index, ring, event */
    volatile u16 *notify;
    u16 number;
};

static struct queue disk;
static u32 block[BLOCK / 4] __attribute__((aligned(4096)));
static struct { u32 type; u32 reserved; u64 sector; } head __attribute__((aligned(64)));
static volatile u8 status __attribute__((aligned(64)));
/* The registers of the device that was opened last. */
static volatile u8 *common, *config;

#define COMMON8(offset) (*(volatile u8 *)(common + (offset)))
#define COMMON16(offset) (*(volatile u16 *)(common + (offset)))
#define COMMON32(offset) (*(volatile u32 *)(common + (offset)))

static u8 *bar(u32 device, u32 index)
{
    u32 low = pci_read(device, 0x10 + index * 4);
    if (low & 1) fail("the device has no memory registers", low);
    u32 high = (low & 6) == 4 ? pci_read(device, 0x14 + index * 4) : 0;
    if (high) return map_high((u64)high << 32 | (low & ~15u));
    if (!(low & ~15u)) fail("registers have no address", index);
    return (u8 *)(low & ~15u);
}

/* Starts a device with one feature, and with one or two queues. */
static void open_device(u32 device, u32 feature, struct queue *first, struct queue *second)
{
    u32 multiplier = 0;
    u8 *notify_base = 0;
    pci_write(device, 4, pci_read(device, 4) | 6); /* memory and bus master */
    u32 bound = 32;
    for (u32 at = pci_read8(device, 0x34); at && bound; at = pci_read8(device, at + 1), bound--) {
        if (pci_read8(device, at) != 9) continue;
        u8 kind = pci_read8(device, at + 3);
        if (kind != 1 && kind != 2 && kind != 4) continue;
        u8 *registers = bar(device, pci_read8(device, at + 4)) + pci_read(device, at + 8);
        if (kind == 1) common = registers;
        if (kind == 4) config = registers;
        if (kind == 2) {
            notify_base = registers;
            multiplier = pci_read(device, at + 16);
        }
    }
    if (!common || !notify_base || !config) fail("no modern virtio interface", 0);
    COMMON8(20) = 0;
    for (u32 spin = 0; COMMON8(20); spin++) if (spin > 100000) fail("reset", COMMON8(20));
    COMMON8(20) = ACKNOWLEDGE;
    COMMON8(20) = ACKNOWLEDGE | DRIVER;
    COMMON32(0) = 0;
    u32 offered = COMMON32(4);
    COMMON32(0) = 1;
    if (!(COMMON32(4) & 1)) fail("not a virtio 1 device", COMMON32(4));
    if (!(offered & feature)) fail("the device lacks the feature", feature);
    COMMON32(8) = 0;
    COMMON32(12) = feature;
    COMMON32(8) = 1;
    COMMON32(12) = 1;
    COMMON8(20) = ACKNOWLEDGE | DRIVER | FEATURES_OK;
    if (!(COMMON8(20) & FEATURES_OK)) fail("features", COMMON8(20));
    for (u16 number = 0; number < (second ? 2 : 1); number++) {
        struct queue *queue = number ? second : first;
        COMMON16(22) = queue->number = number;
        if (COMMON16(24) < QUEUE_SIZE) fail("queue size", COMMON16(24));
        COMMON16(24) = QUEUE_SIZE;
        queue->notify = (u16 *)(notify_base + COMMON16(30) * multiplier);
        u32 places[3] = { (u32)queue->table, (u32)queue->available, (u32)queue->used };
        for (u32 i = 0; i < 3; i++) {
            COMMON32(32 + i * 8) = places[i];
            COMMON32(36 + i * 8) = 0;
        }
        queue->available[0] = 1; /* no interrupts */
        COMMON16(28) = 1;
    }
    COMMON8(20) = ACKNOWLEDGE | DRIVER | FEATURES_OK | DRIVER_OK;
}

static u16 used_index(const struct queue *queue)
{
    return queue->used[0] >> 16;
}

/* Gives the device the chain that begins with this descriptor. */
static void offer(struct queue *queue, u16 first)
{
    u16 index = queue->available[1];
    queue->available[2 + index % QUEUE_SIZE] = first;
    barrier();
    queue->available[1] = index + 1;
    barrier();
    *queue->notify = queue->number;
}

static void request_with(u32 type, u32 sector, u32 *buffer)
{
    head.type = type;
    head.sector = sector;
    status = 0xff;
    u32 data = type == TYPE_FLUSH ? 0 : 1;
    disk.table[0] = (struct descriptor){ (u32)&head, sizeof head, 1, data ? 1 : 2 };
    disk.table[1] = (struct descriptor){ (u32)buffer, BLOCK, type == TYPE_IN ? 3 : 1, 2 };
    disk.table[2] = (struct descriptor){ (u32)&status, 1, 2, 0 };
    offer(&disk, 0);
    for (u32 spin = 1; used_index(&disk) != disk.available[1]; spin++) {
        /* The data plane may be restarting, so the guest has to wait for about half a minute. Reading the device's status exits
           to the host, which lets the host work, and is slow enough that counting takes that long even on a fast host. */
        if (!(spin & 127)) (void)COMMON8(20);
        if (!spin) fail("no answer to request", type);
    }
    barrier();
    if (status) fail("the device refused request", type << 8 | status);
}

static void request(u32 type, u32 sector)
{
    request_with(type, sector, block);
}

/* ---- writing and verifying blocks ---- */

static u32 word(u32 seed, u32 at)
{
    u32 value = (seed ^ at * 0x9e3779b9u) * 0x85ebca6bu;
    return value ^ value >> 15;
}

static void write_blocks(u32 seed, u32 stride)
{
    for (u32 n = 0; n < BLOCKS; n++) {
        for (u32 i = 0; i < BLOCK / 4; i++) block[i] = word(seed, n << 16 | i);
        request(TYPE_OUT, n * stride);
    }
    request(TYPE_FLUSH, 0);
}

static void verify_blocks(u32 seed, u32 stride)
{
    for (u32 n = 0; n < BLOCKS; n++) {
        memset(block, 0xa5, BLOCK);
        request(TYPE_IN, n * stride);
        for (u32 i = 0; i < BLOCK / 4; i++) if (block[i] != word(seed, n << 16 | i)) fail("content differs at", n << 16 | i);
    }
}

/* Whether the first block was written with this seed. */
static u32 was_here(u32 seed)
{
    request(TYPE_IN, 0);
    for (u32 i = 0; i < BLOCK / 4; i++) if (block[i] != word(seed, i)) return 0;
    return 1;
}

/* ---- the power button of QEMU's q35: bit 8 of its ACPI status and enable registers, interrupt 9 ---- */

static struct { u16 low, selector, flags, high; } gates[48];
extern void wake(void);
__asm__("wake: iret");

static void wait_for_the_button(void)
{
    u32 selector, address = (u32)wake;
    __asm__ volatile("mov %%cs, %0" : "=r"(selector));
    for (u32 i = 32; i < 48; i++) {
        gates[i].low = address;
        gates[i].selector = selector;
        gates[i].flags = 0x8e00;
        gates[i].high = address >> 16;
    }
    struct { u16 limit; u32 base; } __attribute__((packed)) table = { sizeof gates - 1, (u32)gates };
    __asm__ volatile("lidt %0" : : "m"(table));
    /* Interrupts 0 to 15 become the vectors from 32 on; all but 9, which comes by way of 2, are masked. */
    static const u8 words[2][5] = { { 0x11, 0x20, 4, 1, 0xfb }, { 0x11, 0x28, 2, 1, 0xfd } };
    for (u32 i = 0; i < 5; i++) {
        outb(i ? 0x21 : 0x20, words[0][i]);
        outb(i ? 0xa1 : 0xa0, words[1][i]);
    }
    outw(0x602, 0x100);
    for (;;) {
        /* An interrupt between the two instructions is taken at the second one. */
        __asm__ volatile("sti; hlt; cli" : : : "memory");
        if (inw(0x600) & 0x100) return;
        outb(0xa0, 0x20);
        outb(0x20, 0x20);
    }
}

static const char *after(const char *text, const char *prefix)
{
    while (*prefix) if (*text++ != *prefix++) return 0;
    return text;
}

/* ---- releasing PCI devices that Cloud Hypervisor wants to remove ----
   One register has a bit for each wanted device, and the guest writes the bits of released devices to the next register. The
   registers are near the end of the physical address space. Their address is in the ACPI tables, in the region PCST. */

static void __attribute__((noreturn)) release_devices(const char *tables)
{
    /* The name is followed by the kind of address space (0 for memory), then by the prefix 0x0e and the address, 8 bytes. */
    const char *at = 0;
    for (u32 n = 0; !at || at[0] || at[1] != 0x0e; n++) {
        if (n > 0x10000) fail("no registers to give devices back", n);
        at = after(tables + n, "PCST");
    }
    volatile u32 *registers = (volatile u32 *)map_high(*(const u64 *)(at + 2));
    for (;;) {
        u32 wanted = registers[1];
        if (wanted) registers[2] = wanted;
    }
}

#include "moves.h"

void guest_main(const u32 *info)
{
    const char *line = (const char *)info[6]; /* cmdline_paddr; its upper half is zero below 4 GiB */
    if (info[0] != 0x336ec578) fail("no start info", info[0]);
    while (*line == ' ') line++;
    enum { WRITE, HOLD, LIVE, SAVE, WORK, YIELD, VERIFY, ROAM, CALL, MODES };
    static const char *const modes[MODES] = { "write ", "hold ", "live ", "save ", "work ", "yield ", "verify ", "roam ", "call " };
    const char *token = 0;
    u32 mode = 0;
    while (mode < MODES && !(token = after(line, modes[mode]))) mode++;
    if (!token) fail("the command line must be a mode, such as `write`, and a token", 0);
    if (mode == CALL) call(token);
    u32 seed = 2166136261u;
    for (const char *c = token; *c && *c != ' '; c++) seed = (seed ^ (u8)*c) * 16777619u;

    u32 has_nic = mode == ROAM && open_nic();
    u32 device = find_device(DISK, 0, 0);
    if (!device) fail("no virtio-blk device", 0);
    /* Without FLUSH this guest could not check durability. */
    open_device(device, FLUSH_FEATURE, &disk, 0);
    u32 sectors = *(volatile u32 *)config;
    if (*(volatile u32 *)(config + 4)) sectors = 0xfffff000u;
    /* Spread over the disk, so that different stripes and chunks are touched. */
    u32 stride = sectors / BLOCKS & ~7u;
    if (!stride) fail("the disk is too small", sectors);
    if (mode == ROAM) roam(seed, stride, has_nic);
    for (u32 round = 1; mode == WORK; round++) {
        write_blocks(seed + round, stride);
        verify_blocks(seed + round, stride);
        put("UNIBODY-GUEST OK round ");
        put_hex(round);
        put("\n");
    }
    u32 stays = mode == LIVE || mode == SAVE;
    u32 writes = mode != VERIFY && !(stays && was_here(seed));
    if (writes) write_blocks(seed, stride);
    verify_blocks(seed, stride);
    put("UNIBODY-GUEST OK ");
    put(writes ? "wrote " : "verified ");
    put_hex(seed);
    put("\n");
    while (mode == HOLD) __asm__ volatile("cli; hlt");
    if (stays) wait_for_the_button();
    if (mode == SAVE) {
        write_blocks(seed, stride);
        verify_blocks(seed, stride);
    }
    if (stays) put("UNIBODY-GUEST OK stopped\n");
    if (mode == YIELD) release_devices((const char *)info[8]); /* rsdp_paddr: the other tables follow it */
    power_off();
}
