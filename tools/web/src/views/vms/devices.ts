// Joins noVNC and xterm.js to a WebSocket. Both are in the bundle, but are only set up when they are first needed.

import { sleep } from '../../api/client';

export interface Device {
  /** Takes a new socket, before it has opened. */
  attach(socket: WebSocket): void;
  type(text: string): void;
  ctrlAltDel?(): void;
  dispose(): void;
}

const KEYSYMS: Record<string, number> = { '\n': 0xff0d, '\t': 0xff09 };
const SHIFT = 0xffe1;

export async function screenIn(element: HTMLElement): Promise<Device> {
  const { default: Rfb } = await import('@novnc/novnc');
  let rfb: InstanceType<typeof Rfb> | undefined;
  return {
    attach(socket) {
      // A canvas that is removed leaves the focus to the body.
      const hadFocus = rfb && (element.contains(document.activeElement) || document.activeElement === document.body);
      rfb = Object.assign(new Rfb(element, socket), { scaleViewport: true, background: 'transparent' });
      // The canvas of the last connection stays until its socket has closed.
      Object.assign(element.lastElementChild?.querySelector('canvas') ?? {}, {
        tabIndex: 0,
        role: 'application',
        ariaLabel: 'The screen of the guest',
      });
      if (hadFocus) rfb.focus();
    },
    async type(text) {
      for (const letter of text) {
        const point = letter.codePointAt(0) ?? 0;
        const isShifted = /[A-Z~!@#$%^&*()_+{}|:"<>?]/.test(letter);
        if (isShifted) rfb?.sendKey(SHIFT, null, true);
        rfb?.sendKey(KEYSYMS[letter] ?? (point < 256 ? point : 0x1000000 + point), null);
        if (isShifted) rfb?.sendKey(SHIFT, null, false);
        // The guest's keyboard has a small buffer.
        await sleep(25);
      }
    },
    ctrlAltDel: () => rfb?.sendCtrlAltDel(),
    dispose() {
      rfb = undefined;
    },
  };
}

export async function terminalIn(element: HTMLElement): Promise<Device> {
  const [{ Terminal }, { FitAddon }] = await Promise.all([import('@xterm/xterm'), import('@xterm/addon-fit')]);
  const terminal = new Terminal({
    fontFamily: getComputedStyle(element).fontFamily,
    fontSize: 14,
    scrollback: 5000,
    convertEol: true,
    screenReaderMode: true,
    minimumContrastRatio: 4.5,
    theme: { background: '#0c0e13', foreground: '#dfe3ea' },
  });
  const fit = new FitAddon();
  const observer = new ResizeObserver(() => fit.fit());
  let current: WebSocket | undefined;
  // A guest gets no links.
  terminal.parser.registerOscHandler(8, () => true);
  terminal.loadAddon(fit);
  terminal.open(element);
  terminal.onData((text) => current?.readyState === WebSocket.OPEN && current.send(new TextEncoder().encode(text)));
  observer.observe(element);
  return {
    attach(socket) {
      current = socket;
      // The node begins with the guest's last output.
      socket.addEventListener('message', () => terminal.reset(), { once: true });
      socket.addEventListener('message', ({ data }) => terminal.write(new Uint8Array(data)));
    },
    type: (text) => terminal.paste(text),
    dispose() {
      observer.disconnect();
      terminal.dispose();
    },
  };
}
