// The one modal dialog. The browser keeps the focus in it, and gives it back afterwards.

import { signal } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useLayoutEffect, useRef } from 'preact/hooks';
import { randomId } from '../format';
import { Icon } from './icon';

interface Content {
  id: string;
  title: string;
  body: ComponentChildren;
}
const current = signal<Content | undefined>(undefined);

export function closeDialog() {
  current.value = undefined;
}
export function openDialog(title: string, body: ComponentChildren) {
  current.value = { id: randomId(), title, body };
}

function Modal({ id, title, body }: Content) {
  const element = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    dialog?.querySelector<HTMLElement>('input, select, textarea, .primary')?.focus();
    return () => dialog?.close();
  }, []);
  return (
    <dialog ref={element} aria-labelledby={id} onClose={() => current.value?.id === id && closeDialog()}>
      <header>
        <h2 id={id} class="grow">
          {title}
        </h2>
        <button type="button" class="quiet square" aria-label="Close" onClick={closeDialog}>
          <Icon name="close" />
        </button>
      </header>
      {body}
    </dialog>
  );
}

export function Dialogs() {
  // No dialog outlives its session.
  useEffect(() => closeDialog, []);
  return current.value ? <Modal key={current.value.id} {...current.value} /> : null;
}
