// The controls that open actions. What a role may not do is not shown.

import { useLayoutEffect, useRef, useState } from 'preact/hooks';
import { type Action, isOffered } from '../actions/action';
import { may } from '../state';
import { Icon } from '../ui/icon';
import type { Column } from '../ui/table';
import { openAction } from './form';

export const ActionButton = ({ action, primary }: { action: Action; primary?: boolean }) =>
  isOffered(action) ? (
    <button
      type="button"
      class={primary ? 'primary' : undefined}
      title={action.title}
      onClick={() => openAction(action)}
    >
      {action.label}
    </button>
  ) : null;

function Popup({ anchor, items, onClose }: { anchor: HTMLElement; items: Action[]; onClose: () => void }) {
  const list = useRef<HTMLDivElement>(null);
  useLayoutEffect(() => {
    const menu = list.current as HTMLElement;
    menu.showPopover();
    const { right, bottom, top } = anchor.getBoundingClientRect();
    const fits = bottom + menu.offsetHeight + 12 < innerHeight;
    menu.style.left = `${Math.max(8, right - menu.offsetWidth)}px`;
    menu.style.top = `${fits ? bottom + 4 : Math.max(8, top - menu.offsetHeight - 4)}px`;
    menu.querySelector('button')?.focus();
    const outside = ({ target }: Event) => anchor.parentElement?.contains(target as Node) || onClose();
    addEventListener('pointerdown', outside);
    return () => removeEventListener('pointerdown', outside);
  }, []);
  const leave = () => {
    anchor.focus();
    onClose();
  };
  function onKeyDown(event: KeyboardEvent) {
    if (event.key === 'Escape' || event.key === 'Tab') return leave();
    const buttons = [...(list.current?.querySelectorAll('button') ?? [])];
    const at = buttons.indexOf(event.target as HTMLButtonElement);
    const next = { ArrowDown: (at + 1) % buttons.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    buttons.at(next)?.focus();
  }
  return (
    <div ref={list} popover="manual" role="menu" class="menu" onKeyDown={onKeyDown}>
      {items.map((action) => (
        <button
          key={action.label}
          type="button"
          role="menuitem"
          tabIndex={-1}
          class={action.danger || action.confirm ? 'risky' : undefined}
          onClick={() => {
            leave();
            openAction(action);
          }}
        >
          {action.label}
        </button>
      ))}
    </div>
  );
}

/** The actions are made only while it is open, since each row of a list has a menu. */
export function Menu({ of, actions }: { of: string; actions: () => Record<string, Action> }) {
  const [anchor, setAnchor] = useState<HTMLElement>();
  return (
    <span>
      <button
        type="button"
        class="quiet square"
        aria-label={`Actions for ${of}`}
        aria-haspopup="menu"
        aria-expanded={!!anchor}
        onClick={(event) => setAnchor(anchor ? undefined : event.currentTarget)}
      >
        <Icon name="more" />
      </button>
      {anchor && (
        <Popup
          anchor={anchor}
          items={Object.values(actions()).filter(isOffered)}
          onClose={() => setAnchor(undefined)}
        />
      )}
    </span>
  );
}

export const menuColumn = <T,>(name: (row: T) => string, actions: (row: T) => Record<string, Action>): Column<T> => ({
  title: 'Actions',
  head: <span class="unseen">Actions</span>,
  width: 48,
  kind: 'control',
  cell: (row) => may('operator') && <Menu of={name(row)} actions={() => actions(row)} />,
});
