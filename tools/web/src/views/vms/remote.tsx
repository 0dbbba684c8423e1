// The screen or the serial console of a VM. It connects again after a move, a restart, or the death of a node.

import { useEffect, useRef, useState } from 'preact/hooks';
import { vmActions } from '../../actions/vms';
import { base, openSocket } from '../../api/client';
import { pageOrigin } from '../../api/follow';
import { url } from '../../format';
import { ActionButton } from '../../forms/menu';
import { go, route } from '../../router';
import { may, vms } from '../../state';
import type { Vm } from '../../types';
import { closeDialog, openDialog } from '../../ui/dialog';
import { Card, Empty } from '../../ui/layout';
import { Badge, Notice } from '../../ui/marks';
import { complain } from '../../ui/toasts';
import { type Device, screenIn, terminalIn } from './devices';

/** Each attempt is an event of the cluster, so the pauses grow. */
const pauseMs = (failures: number) => Math.min(60_000, 1000 * 1.5 ** failures);

function useDevice(vm: Vm, isScreen: boolean) {
  const frame = useRef<HTMLDivElement>(null);
  const [device, setDevice] = useState<Device>();
  const [link, setLink] = useState({ isUp: false, reason: '' });
  const [attempt, setAttempt] = useState(0);
  const failures = useRef(0);
  const reconnect = () => setAttempt((n) => n + 1);
  useEffect(() => {
    const made = (isScreen ? screenIn : terminalIn)(frame.current as HTMLElement);
    made.then(setDevice, complain);
    return () => void made.then((one) => one.dispose());
  }, []);
  useEffect(() => {
    failures.current = 0;
  }, [vm.node, base.value]);
  useEffect(() => {
    if (!device) return;
    const socket = openSocket(url`/v1/vms/${vm.name}/${isScreen ? 'vnc' : 'console'}`);
    const ended = new AbortController();
    let timer: number | undefined;
    // A stream that is refused opens too, and closes at once.
    socket.addEventListener(
      'open',
      () => {
        timer = setTimeout(() => {
          failures.current = 0;
          setLink({ isUp: true, reason: '' });
        }, 300);
      },
      ended,
    );
    socket.addEventListener(
      'close',
      ({ reason }) => {
        clearTimeout(timer);
        setLink({ isUp: false, reason });
        timer = setTimeout(reconnect, pauseMs(failures.current++));
      },
      ended,
    );
    device.attach(socket);
    return () => {
      ended.abort();
      clearTimeout(timer);
      socket.close();
      setLink((old) => ({ ...old, isUp: false }));
    };
  }, [device, attempt, vm.node, vm.state === 'starting', base.value]);
  return { frame, device, reconnect, ...link };
}

const Paste = ({ device }: { device?: Device }) => (
  <form
    class="stack"
    onSubmit={(event) => {
      event.preventDefault();
      device?.type(event.currentTarget.querySelector('textarea')?.value ?? '');
      closeDialog();
    }}
  >
    <label class="field">
      Text
      <textarea rows={4} spellcheck={false} />
    </label>
    {device?.ctrlAltDel && <small>It is typed as on a US keyboard.</small>}
    <footer>
      <button type="submit" class="primary">
        Type it
      </button>
    </footer>
  </form>
);

function Connected({ vm, kind }: { vm: Vm; kind: string }) {
  const { frame, device, reconnect, isUp, reason } = useDevice(vm, kind === 'screen');
  const whole = useRef<HTMLDivElement>(null);
  function release(event: KeyboardEvent) {
    if (event.key !== 'Escape' || !event.shiftKey) return;
    event.preventDefault();
    event.stopPropagation();
    whole.current?.querySelector<HTMLElement>('button:enabled')?.focus();
  }
  return (
    <div ref={whole} class="card remote">
      <div class="toolbar">
        <span role="status">
          <Badge tone={isUp ? 'good' : 'busy'} state={isUp ? 'connected' : 'connecting'} />
        </span>
        <small class="grow">Shift+Esc releases the keyboard</small>
        {device?.ctrlAltDel && (
          <button type="button" disabled={!isUp} onClick={device.ctrlAltDel}>
            Ctrl+Alt+Del
          </button>
        )}
        <button
          type="button"
          disabled={!isUp}
          onClick={() => openDialog('Type text into the guest', <Paste device={device} />)}
        >
          Paste
        </button>
        <button type="button" onClick={reconnect}>
          Reconnect
        </button>
        {document.fullscreenEnabled && (
          <button
            type="button"
            onClick={() =>
              (document.fullscreenElement ? document.exitFullscreen() : whole.current?.requestFullscreen())?.catch(
                complain,
              )
            }
          >
            Full screen
          </button>
        )}
        {route.value[0] !== 'window' && (
          <button
            type="button"
            onClick={() => {
              window.open(pageOrigin() + url`/#/window/${vm.name}/${kind}`, '_blank', 'noopener,width=1100,height=850');
              go(url`#/vms/${vm.name}`);
            }}
          >
            Own window
          </button>
        )}
      </div>
      <Notice tone="warn" text={reason} />
      <div class="glass">
        <div ref={frame} onKeyDownCapture={release} />
      </div>
    </div>
  );
}

export function Remote({ name, kind }: { name: string; kind: string }) {
  const vm = vms.value.find((one) => one.name === name);
  if (!may('operator')) return <Notice tone="plain" text="Viewers cannot use screens and consoles." />;
  if (vm && !['stopped', 'waiting'].includes(vm.state)) return <Connected vm={vm} kind={kind} />;
  return (
    <Card>
      <Empty icon="vm" title={`${name} is not running`} text="This view connects as soon as it does.">
        {vm && <ActionButton action={vmActions(vm).start} />}
      </Empty>
    </Card>
  );
}
