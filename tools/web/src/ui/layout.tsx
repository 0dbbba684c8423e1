// The frames of every view: its heading, tabs, cards, and what stands in for missing content.

import type { ComponentChildren } from 'preact';
import { useEffect, useState } from 'preact/hooks';
import { capital } from '../format';
import { parameter, setParameter } from '../router';
import { Icon, type IconName } from './icon';
import { Notice, Prose, type Tone } from './marks';

interface Framed {
  title: string;
  tools?: ComponentChildren;
  children?: ComponentChildren;
}

export function Page({
  title,
  up,
  badge,
  about,
  tools,
  children,
}: Framed & { up?: [string, string]; badge?: ComponentChildren; about?: ComponentChildren }) {
  useEffect(() => {
    document.title = `${title} · Unibody`;
  }, [title]);
  return (
    <>
      <header class="heading">
        <div class="grow">
          {up && (
            <a class="up" href={up[0]}>
              ‹ {up[1]}
            </a>
          )}
          <div class="row">
            <h1>{title}</h1>
            {badge}
          </div>
          {about && <p class="muted">{about}</p>}
        </div>
        <div class="row">{tools}</div>
      </header>
      {children}
    </>
  );
}

/** `flush`: the content reaches the edges. */
export const Card = ({ title, tools, flush, children }: Partial<Framed> & { flush?: boolean }) => (
  <section class="card">
    {title && (
      <header>
        <h2 class="grow">{title}</h2>
        {tools}
      </header>
    )}
    {flush ? children : <div class="body stack">{children}</div>}
  </section>
);

export const Tabs = ({ root, tabs, current }: { root: string; tabs: string[][]; current: string }) => (
  <nav class="tabs" aria-label="Sections">
    {tabs.map(([key, label]) => (
      <a key={key} href={key ? `${root}/${key}` : root} aria-current={key === current ? 'page' : undefined}>
        {label}
      </a>
    ))}
  </nav>
);

export const Empty = ({ icon, title, text, children }: Framed & { icon: IconName; text?: string }) => (
  <div class="empty">
    <Icon name={icon} />
    <strong>{title}</strong>
    {text && <p class="muted">{text}</p>}
    {children}
  </div>
);

export const Loading = ({ error }: { error?: string }) =>
  error ? (
    <Notice tone="bad" text={error} />
  ) : (
    <p class="empty loading muted" role="status">
      Loading…
    </p>
  );

/** What was just made appears with the next update, so this waits a moment before it says so. */
export function Missing({ name, up }: { name: string; up: [string, string] }) {
  const [isSure, setSure] = useState(false);
  useEffect(() => {
    const timer = setTimeout(() => setSure(true), 2500);
    return () => clearTimeout(timer);
  }, []);
  return (
    <Page title={name} up={up}>
      <Card>
        {isSure ? (
          <Empty icon="search" title="There is nothing by this name" text="It may have been deleted." />
        ) : (
          <Loading />
        )}
      </Card>
    </Page>
  );
}

/** Rows without a value are left out. */
export const Facts = ({ of }: { of: Record<string, ComponentChildren> }) => (
  <dl class="facts">
    {Object.entries(of)
      .filter(([, value]) => value)
      .map(([key, value]) => (
        <div key={key}>
          <dt>{key}</dt>
          <dd>{value}</dd>
        </div>
      ))}
  </dl>
);

/** A row of a short list, with its controls at the end. */
export const Item = ({
  icon,
  tone,
  title,
  text,
  children,
}: {
  icon?: IconName;
  tone?: Tone;
  title: ComponentChildren;
  text?: ComponentChildren;
  children?: ComponentChildren;
}) => (
  <div class="item">
    {(icon || tone) && (
      <span class={`mark ${tone ?? 'plain'}`}>
        <Icon name={icon ?? tone ?? 'plain'} />
      </span>
    )}
    <div class="grow">
      <strong>{title}</strong>
      {text && <div class="muted">{typeof text === 'string' ? <Prose text={text} /> : text}</div>}
    </div>
    {children && <div class="row">{children}</div>}
  </div>
);

export const Filter = ({ label }: { label: string }) => (
  <input
    class="filter"
    type="search"
    aria-label={label}
    placeholder={label}
    value={parameter('q')}
    onInput={(event) => setParameter('q', event.currentTarget.value)}
  />
);

export const Switch = ({
  label,
  choices,
  value,
  onPick,
}: {
  label: string;
  choices: string[][];
  value: string;
  onPick: (value: string) => void;
}) => (
  <fieldset class="switch" aria-label={label}>
    {choices.map(([key, text]) => (
      <button key={key} type="button" aria-pressed={key === value} onClick={() => onPick(key)}>
        {text}
      </button>
    ))}
  </fieldset>
);

/** A switch whose choice is in the URL. */
export const UrlSwitch = ({ name, choices }: { name: string; choices: string[][] }) => (
  <Switch
    label={capital(name)}
    choices={choices}
    value={parameter(name)}
    onPick={(value) => setParameter(name, value)}
  />
);
