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
   relay TOKEN   checks what its last boot wrote, writes anew, and then times a checked load without end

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

/* ---- virtio ---- */

enum { QUEUE_SIZE = 8, BLOCK = 4096, BLOCKS = 4, TYPE_IN = 0, TYPE_OUT = 1, TYPE_FLUSH = 4 };
enum { ACKNOWLEDGE = 1, DRIVER = 2, DRIVER_OK = 4, FEATURES_OK = 8, FLUSH_FEATURE = 1 << 9 };

struct descriptor { u64 address; u32 length; u16 flags; u16 next; };

/* Registers at an address. For a BAR above 4 GiB they are at an offset in it, behind a window in the configuration space. */
struct registers { u32 at, window, bar; };

struct queue {
    struct descriptor table[QUEUE_SIZE] __attribute__((aligned(4096)));
    volatile u16 available[3 + QUEUE_SIZE] __attribute__((aligned(4096)));          /* flags, index, ring, event */
    volatile u32 used[1 + 2 * QUEUE_SIZE + 1] __attribute__((aligned(4096)));       /* flags and index, ring, event */
    struct registers notify;
    u16 number;
};

static struct queue disk;
static u32 block[BLOCK / 4] __attribute__((aligned(4096)));
static struct { u32 type; u32 reserved; u64 sector; } head __attribute__((aligned(64)));
static volatile u8 status __attribute__((aligned(64)));
/* The registers of the device that was opened last. */
static struct registers common, config;

/* Turns paging on, so that registers above 4 GiB have an address. Pages have 2 MiB: the first now leads to the registers, so
   nothing that the VMM has put there may be needed any more. The rest of the first GiB stays as it is. */
static u32 reach(u64 address)
{
    static u64 directory[512] __attribute__((aligned(4096)));
    static u64 directories[4] __attribute__((aligned(32)));
    directory[0] = (address & ~0x1fffffull) | 0x93;
    for (u32 page = 1; page < 512; page++) directory[page] = page << 21 | 0x83;
    directories[0] = (u32)directory | 1;
    __asm__ volatile("mov %%cr4, %%eax; or $0x20, %%eax; mov %%eax, %%cr4; mov %0, %%cr3;"
                     "mov %%cr0, %%eax; or $0x80000000, %%eax; mov %%eax, %%cr0" : : "r"(directories) : "eax", "memory");
    return (u32)address & 0x1fffff;
}

static void aim(const struct registers *registers, u32 offset, u32 bytes)
{
    pci_write(registers->window + 4, 0, registers->bar);
    pci_write(registers->window + 8, 0, registers->at + offset);
    pci_write(registers->window + 12, 0, bytes);
}

static u32 get(const struct registers *registers, u32 offset, u32 bytes)
{
    u32 at = registers->at + offset;
    if (!registers->window) return bytes == 1 ? *(volatile u8 *)at : bytes == 2 ? *(volatile u16 *)at : *(volatile u32 *)at;
    aim(registers, offset, bytes);
    return pci_read(registers->window + 16, 0) & ~0u >> (32 - 8 * bytes);
}

static void set(const struct registers *registers, u32 offset, u32 bytes, u32 value)
{
    u32 at = registers->at + offset;
    if (registers->window) {
        aim(registers, offset, bytes);
        pci_write(registers->window + 16, 0, value);
    } else if (bytes == 1) *(volatile u8 *)at = value;
    else if (bytes == 2) *(volatile u16 *)at = value;
    else *(volatile u32 *)at = value;
}

enum { CAP_COMMON = 1, CAP_NOTIFY = 2, CAP_CONFIG = 4, CAP_WINDOW = 5 };

static u32 capability(u32 device, u32 kind)
{
    u32 bound = 32;
    for (u32 at = pci_read8(device, 0x34); at && bound; at = pci_read8(device, at + 1), bound--) {
        if (pci_read8(device, at) == 9 && pci_read8(device, at + 3) == kind) return at;
    }
    fail("no modern virtio interface", kind);
}

static struct registers find_registers(u32 device, u32 kind)
{
    u32 at = capability(device, kind), bar = pci_read8(device, at + 4), offset = pci_read(device, at + 8);
    u32 low = pci_read(device, 0x10 + bar * 4);
    if (low & 1) fail("the device has no memory registers", low);
    if ((low & 6) == 4 && pci_read(device, 0x14 + bar * 4)) return (struct registers){ offset, device | capability(device, CAP_WINDOW), bar };
    if (!(low & ~15u)) fail("registers have no address", bar);
    return (struct registers){ (low & ~15u) + offset, 0, bar };
}

/* Starts a device with one feature, and with one or two queues. */
static void open_device(u32 device, u32 feature, struct queue *first, struct queue *second)
{
    pci_write(device, 4, pci_read(device, 4) | 6); /* memory and bus master */
    common = find_registers(device, CAP_COMMON);
    config = find_registers(device, CAP_CONFIG);
    set(&common, 20, 1, 0);
    for (u32 spin = 0; get(&common, 20, 1); spin++) if (spin > 100000) fail("reset", get(&common, 20, 1));
    set(&common, 20, 1, ACKNOWLEDGE);
    set(&common, 20, 1, ACKNOWLEDGE | DRIVER);
    set(&common, 0, 4, 0);
    u32 offered = get(&common, 4, 4);
    set(&common, 0, 4, 1);
    if (!(get(&common, 4, 4) & 1)) fail("not a virtio 1 device", get(&common, 4, 4));
    if (!(offered & feature)) fail("the device lacks the feature", feature);
    set(&common, 8, 4, 0);
    set(&common, 12, 4, feature);
    set(&common, 8, 4, 1);
    set(&common, 12, 4, 1);
    set(&common, 20, 1, ACKNOWLEDGE | DRIVER | FEATURES_OK);
    if (!(get(&common, 20, 1) & FEATURES_OK)) fail("features", get(&common, 20, 1));
    for (u16 number = 0; number < (second ? 2 : 1); number++) {
        struct queue *queue = number ? second : first;
        queue->number = number;
        set(&common, 22, 2, number);
        if (get(&common, 24, 2) < QUEUE_SIZE) fail("queue size", get(&common, 24, 2));
        set(&common, 24, 2, QUEUE_SIZE);
        queue->notify = find_registers(device, CAP_NOTIFY);
        queue->notify.at += get(&common, 30, 2) * pci_read(device, capability(device, CAP_NOTIFY) + 16);
        u32 places[3] = { (u32)queue->table, (u32)queue->available, (u32)queue->used };
        for (u32 i = 0; i < 3; i++) {
            set(&common, 32 + i * 8, 4, places[i]);
            set(&common, 36 + i * 8, 4, 0);
        }
        queue->available[0] = 1; /* no interrupts */
        set(&common, 26, 2, 0); /* MSI-X stays off, but Firecracker needs a vector */
        set(&common, 28, 2, 1);
    }
    set(&common, 20, 1, ACKNOWLEDGE | DRIVER | FEATURES_OK | DRIVER_OK);
}

static u16 used_index(const struct queue *queue)
{
    return queue->used[0] >> 16;
}

static void notify(const struct queue *queue)
{
    set(&queue->notify, 0, 2, queue->number);
}

/* Gives the device the chain that begins with this descriptor. */
static void offer(struct queue *queue, u16 first)
{
    u16 index = queue->available[1];
    queue->available[2 + index % QUEUE_SIZE] = first;
    barrier();
    queue->available[1] = index + 1;
    barrier();
    notify(queue);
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
        if (!(spin & 127)) (void)get(&common, 20, 1);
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
    /* QEMU emulates each period of the PIT, although its interrupt is masked. In mode 0 it counts down once. */
    outb(0x43, 0x30);
    outb(0x40, 1);
    outb(0x40, 0);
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
   registers are near the end of the physical address space, which this 32-bit guest can reach only with paging. Their address is
   in the ACPI tables, in the region PCST. */

static void __attribute__((noreturn)) release_devices(const char *tables)
{
    /* The name is followed by the kind of address space (0 for memory), then by the prefix 0x0e and the address, 8 bytes. */
    const char *at = 0;
    for (u32 n = 0; !at || at[0] || at[1] != 0x0e; n++) {
        if (n > 0x10000) fail("no registers to give devices back", n);
        at = after(tables + n, "PCST");
    }
    volatile u32 *registers = (volatile u32 *)reach(*(const u64 *)(at + 2));
    for (;;) {
        u32 wanted = registers[1];
        if (wanted) registers[2] = wanted;
    }
}

#include "moves.h"
#include "relay.h"

void guest_main(const u32 *info)
{
    const char *line = (const char *)info[6]; /* cmdline_paddr; its upper half is zero below 4 GiB */
    if (info[0] != 0x336ec578) fail("no start info", info[0]);
    while (*line == ' ') line++;
    enum { WRITE, HOLD, LIVE, SAVE, WORK, YIELD, VERIFY, ROAM, CALL, RELAY, MODES };
    static const char *const modes[MODES] = { "write ", "hold ", "live ", "save ", "work ", "yield ", "verify ", "roam ", "call ", "relay " };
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
    if (disk.notify.window) {
        /* Firecracker ignores a notification that comes through the window. */
        u32 bar = 0x10 + disk.notify.bar * 4;
        u64 base = (u64)pci_read(device, bar + 4) << 32 | (pci_read(device, bar) & ~15u);
        disk.notify = (struct registers){ reach(base + disk.notify.at), 0, disk.notify.bar };
    }
    u32 sectors = get(&config, 0, 4);
    if (get(&config, 4, 4)) sectors = 0xfffff000u;
    /* Spread over the disk, so that different stripes and chunks are touched. */
    u32 stride = sectors / BLOCKS & ~7u;
    if (!stride) fail("the disk is too small", sectors);
    if (mode == ROAM) roam(seed, stride, has_nic);
    if (mode == RELAY) relay(seed, stride);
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
