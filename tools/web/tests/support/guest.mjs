// Writes a disk image with a guest of one sector: it echoes its serial port, and prints there what is typed on its screen.

import { writeFileSync } from 'node:fs';

const CODE = [
  'bafd03 ec a801 7405', // top: if the serial port has a byte,
  'baf803 ec ee', //         send it back
  'b401 cd16 7408', //       if the BIOS has a key,
  '30e4 cd16 baf803 ee', //  send that
  'fb f4 ebe1', //           sleep until an interrupt, and go to the top
];

export function writeImage(path, size) {
  const image = Buffer.alloc(size, 'seven b').fill(0, 0, 512);
  image.write(CODE.join('').replaceAll(' ', ''), 'hex');
  image.writeUInt16LE(0xaa55, 510);
  writeFileSync(path, image);
  return image;
}
