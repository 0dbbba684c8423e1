//! A small VNC viewer (RFB 3.8, RFC 6143) that connects through `unibody vm vnc`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use unibody_harness::Owned;

use crate::vms::common::Cluster;

/// Time for an emulated guest on a busy machine to show something.
const SCREEN_TIMEOUT: Duration = Duration::from_secs(600);
const RAW: i32 = 0;
const DESKTOP_SIZE: i32 = -223;
pub(crate) const ENTER: u32 = 0xff0d;
pub(crate) const DOWN: u32 = 0xff54;

/// Rows of pixels: red, green and blue.
pub(crate) type Screen = Vec<Vec<[u8; 3]>>;

pub(crate) struct Viewer {
    _command: Owned,
    stream: TcpStream,
    screen: Screen,
}

impl Viewer {
    pub(crate) fn open(cluster: &Cluster, node: usize, name: &str) -> Self {
        let (command, mut lines) = Owned::spawn(&mut cluster.command(node, &["vm", "vnc", name, "--json"]));
        let line: serde_json::Value = serde_json::from_str(&lines.next().unwrap()).unwrap();
        let stream = TcpStream::connect(line["address"].as_str().unwrap()).unwrap();
        stream.set_read_timeout(Some(SCREEN_TIMEOUT)).unwrap();
        let mut viewer = Viewer {
            _command: command,
            stream,
            screen: Screen::new(),
        };
        assert_eq!(viewer.read(12), b"RFB 003.008\n");
        viewer.send(b"RFB 003.008\n");
        assert_eq!(viewer.read(2), [1, 1], "the only security type is None");
        viewer.send(&[1]);
        assert_eq!(viewer.number(4), 0);
        viewer.send(&[1]);
        let (width, height) = (viewer.number(2), viewer.number(2));
        viewer.screen = vec![vec![[0; 3]; width]; height];
        viewer.read(16);
        let name = viewer.number(4);
        viewer.read(name);
        // SetPixelFormat: four bytes for a pixel, red first. Then SetEncodings.
        viewer.send(&[
            0, 0, 0, 0, 32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 0, 8, 16, 0, 0, 0,
        ]);
        viewer.send(&[[2, 0, 0, 2], RAW.to_be_bytes(), DESKTOP_SIZE.to_be_bytes()].concat());
        viewer
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    fn read(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.stream.read_exact(&mut bytes).unwrap();
        bytes
    }

    fn number(&mut self, bytes: usize) -> usize {
        self.read(bytes)
            .into_iter()
            .fold(0, |number, byte| number << 8 | usize::from(byte))
    }

    /// Presses and releases the key with this X11 symbol.
    pub(crate) fn press(&mut self, key: u32) {
        let key = key.to_be_bytes();
        self.send(&[[4, 1, 0, 0], key, [4, 0, 0, 0], key].concat());
    }

    /// Asks for the whole screen, and reads one update.
    fn refresh(&mut self) {
        let (width, height) = (self.screen[0].len() as u16, self.screen.len() as u16);
        self.send(&[[3, 0], [0, 0], [0, 0], width.to_be_bytes(), height.to_be_bytes()].concat());
        assert_eq!(self.read(2)[0], 0, "the message is a FramebufferUpdate");
        for _ in 0..self.number(2) {
            let [x, y, width, height] = [(); 4].map(|()| self.number(2));
            match self.number(4) as i32 {
                DESKTOP_SIZE => self.screen = vec![vec![[0; 3]; width]; height],
                RAW => {
                    for row in y..y + height {
                        let bytes = self.read(4 * width);
                        // An update from before a change of the size may not fit any more.
                        let pixels = self.screen.get_mut(row).into_iter().flatten().skip(x);
                        for (pixel, bytes) in pixels.zip(bytes.chunks(4)) {
                            pixel.copy_from_slice(&bytes[..3]);
                        }
                    }
                }
                other => panic!("encoding {other} was not asked for"),
            }
        }
    }

    /// Waits until `find` finds something on the screen. The last screen is kept as `WHAT.ppm` in `target/tmp`.
    pub(crate) fn wait<T>(&mut self, what: &str, find: impl Fn(&Screen) -> Option<T>) -> T {
        let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{what}.ppm"));
        let look = || {
            self.refresh();
            let header = format!("P6 {} {} 255\n", self.screen[0].len(), self.screen.len());
            std::fs::write(
                &file,
                [header.as_bytes(), self.screen.concat().as_flattened()].concat(),
            )
            .unwrap();
            find(&self.screen).ok_or(())
        };
        let found = unibody_harness::retry(SCREEN_TIMEOUT, Duration::from_secs(2), look);
        found.unwrap_or_else(|()| panic!("the screen does not show {what}: see {}", file.display()))
    }
}
