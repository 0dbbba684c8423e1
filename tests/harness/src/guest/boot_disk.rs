//! The smallest disk that a BIOS boots: it reads another sector of itself, and says so.

/// A boot sector that reads the next sector, and writes a message of each to the serial port.
pub fn sectors() -> [u8; 1024] {
    const CODE: &[u8] = &[
        0x31, 0xc0, // xor ax, ax
        0x8e, 0xd8, // mov ds, ax
        0x8e, 0xc0, // mov es, ax
        0xb4, 0x42, // mov ah, 0x42: read by the packet at 0x7c2b from the disk that was booted
        0xbe, 0x2b, 0x7c, // mov si, 0x7c2b
        0xcd, 0x13, // int 0x13
        0x72, 0x0c, // jc halt
        0xbe, 0x3b, 0x7c, // mov si, 0x7c3b
        0xe8, 0x09, 0x00, // call say
        0xbe, 0x00, 0x7e, // mov si, 0x7e00
        0xe8, 0x03, 0x00, // call say
        0xf4, // halt: hlt
        0xeb, 0xfd, // jmp halt
        0xba, 0xf8, 0x03, // say: mov dx, 0x3f8
        0xfc, // cld
        0xac, // next: lodsb
        0x84, 0xc0, // test al, al
        0x74, 0x03, // jz end
        0xee, // out dx, al
        0xeb, 0xf8, // jmp next
        0xc3, // end: ret
        // The packet: one sector to 0x7e00, from sector 1.
        16, 0, 1, 0, 0x00, 0x7e, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0,
    ];
    let mut sectors = [0; 1024];
    let mut put = |at: usize, bytes: &[u8]| sectors[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, CODE);
    put(CODE.len(), b"UNIBODY-GUEST \0");
    put(510, &[0x55, 0xaa]);
    put(512, b"OK both sectors\n\0");
    sectors
}
