/* The two guests of the drill of a move. `pvh.c` includes this.

   The caller sends frames to the mover's MAC. The mover sends nothing but their answers, so bridges learn its new place only
   from the VMM's announcement. The frames are ARP without IP addresses, which every network passes and every host ignores. */

enum { MAC_FEATURE = 1 << 5, NET_HEADER = 12, FRAME = 60, FRAME_MAX = 2048 };

static struct queue receiving, sending;
static u8 own_mac[6], inbox[QUEUE_SIZE][FRAME_MAX], outbox[NET_HEADER + FRAME];
static u16 received;
/* A frame from its EtherType to its operation, which is one of those for experiments. */
static const u8 kind_of_frame[10] = { 8, 6, 0, 1, 8, 0, 6, 4, 0, 24 };

static void copy(u8 *to, const u8 *from, u32 count)
{
    while (count--) *to++ = *from++;
}

static u32 are_equal(const u8 *a, const u8 *b, u32 count)
{
    while (count--) if (*a++ != *b++) return 0;
    return 1;
}

/* Returns whether the VM has a NIC. */
static u32 open_nic(void)
{
    u32 device = find_device(NET, 0, 0);
    if (!device) return 0;
    open_device(device, MAC_FEATURE, &receiving, &sending);
    for (u32 i = 0; i < 6; i++) own_mac[i] = get(&config, i, 1);
    for (u16 i = 0; i < QUEUE_SIZE; i++) {
        receiving.table[i] = (struct descriptor){ (u32)inbox[i], FRAME_MAX, 2, 0 };
        offer(&receiving, i);
    }
    return 1;
}

/* The frame is dropped while the last one is not sent. A move may lose a notification through the window. */
static void send_to(const u8 *mac)
{
    if (used_index(&sending) != sending.available[1]) return notify(&sending);
    u8 *frame = outbox + NET_HEADER;
    copy(frame, mac, 6);
    copy(frame + 6, own_mac, 6);
    copy(frame + 12, kind_of_frame, sizeof kind_of_frame);
    copy(frame + 22, own_mac, 6);
    sending.table[0] = (struct descriptor){ (u32)outbox, sizeof outbox, 0, 0 };
    offer(&sending, 0);
}

/* Takes the frames that have come. Returns whether one was of the drill, and stores its sender. */
static u32 receive(u8 *sender)
{
    u32 found = 0;
    for (u16 end = used_index(&receiving); received != end; received++) {
        barrier();
        u16 i = receiving.used[1 + received % QUEUE_SIZE * 2] % QUEUE_SIZE;
        const u8 *frame = inbox[i] + NET_HEADER;
        if (are_equal(frame, own_mac, 6) && are_equal(frame + 12, kind_of_frame, sizeof kind_of_frame)) {
            copy(sender, frame + 6, 6);
            found = 1;
        }
        offer(&receiving, i);
    }
    return found;
}

static u32 digit(char c)
{
    return c <= '9' ? c - '0' : (c | 32) - 'a' + 10;
}

/* Calls every 2^24 cycles, which is about 6 ms, and prints a dot for each answer. */
static void __attribute__((noreturn)) call(const char *text)
{
    u8 mac[6], sender[6];
    for (u32 i = 0; i < 6; i++) mac[i] = digit(text[i * 3]) << 4 | digit(text[i * 3 + 1]);
    if (!open_nic()) fail("no virtio-net device", 0);
    for (u32 last = 0;;) {
        u32 now = __builtin_ia32_rdtsc() >> 24;
        if (now != last) send_to(mac);
        last = now;
        if (receive(sender)) put_char('.');
    }
}

/* Each round reads the block that was written longest ago, and writes it anew. So after a move it reads what it wrote before.
   Reads go to pages that only the device writes, and are checked once more before the next read there.
   A round also checks and changes one word in some pages of the memory from 16 to 20 MiB. More would not move over 1 Gbit/s. */
static void __attribute__((noreturn)) roam(u32 seed, u32 stride, u32 has_nic)
{
    enum { FIRST_PAGE = 4096, PAGES = 1024, PAGES_PER_ROUND = 4, READ_PAGES = 256, MARK_SECTOR = 8 };
    request(TYPE_IN, MARK_SECTOR);
    if (block[0] == seed) fail("it has booted again", 0);
    block[0] = seed;
    request(TYPE_OUT, MARK_SECTOR);
    for (u32 round = 0, step = 0;; round++) {
        u32 sector = round % BLOCKS * stride, *page = (u32 *)((FIRST_PAGE + PAGES + round % READ_PAGES) * 4096);
        if (round >= BLOCKS + READ_PAGES && page[0] != word(seed + round - BLOCKS - READ_PAGES, 0)) fail("a read is lost at", (u32)page);
        request_with(TYPE_IN, sector, page);
        for (u32 i = 0; i < BLOCK / 4; i++) {
            if (round >= BLOCKS && page[i] != word(seed + round - BLOCKS, i)) fail("content differs in round", round);
            block[i] = word(seed + round, i);
        }
        request(TYPE_OUT, sector);
        if (round % 64 == 0) request(TYPE_FLUSH, 0);
        for (u32 i = 0; i < PAGES_PER_ROUND; i++, step++) {
            volatile u32 *at = (u32 *)((FIRST_PAGE + step % PAGES) * 4096);
            if (step >= PAGES && *at != word(seed, step - PAGES)) fail("memory differs at", (u32)at);
            *at = word(seed, step);
        }
        u8 sender[6];
        if (has_nic && receive(sender)) send_to(sender);
    }
}
