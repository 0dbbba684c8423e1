// The views without a session: the login, and the first password of an invited user.

import type { ComponentChildren } from 'preact';
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { NEW_PASSWORD, passwordsDiffer } from '../actions/access';
import type { Values } from '../actions/action';
import { hasStatus, token } from '../api/client';
import { endSession, unrevoked } from '../api/logout';
import { farewell, logIn } from '../api/session';
import { messageOf } from '../format';
import { Credentials, credentialsOf, Fields } from '../forms/fields';
import { replaceUrl } from '../router';
import { Brand } from '../ui/icon';
import { Notice, Prose } from '../ui/marks';

export function Gate({ title, children }: { title: string; children: ComponentChildren }) {
  useEffect(() => {
    document.title = `${title} · Unibody`;
  }, [title]);
  return (
    <main class="gate">
      <Brand />
      <div class="card stack">
        <h1>{title}</h1>
        {children}
      </div>
      <a href="/web/licences.txt">Licences</a>
    </main>
  );
}

function GateForm({
  label,
  send,
  children,
}: {
  label: string;
  send: (form: HTMLFormElement) => Promise<void>;
  children: ComponentChildren;
}) {
  const [{ busy, error }, setState] = useState<{ busy?: boolean; error?: string }>({});
  const form = useRef<HTMLFormElement>(null);
  useLayoutEffect(
    () => [...(form.current?.querySelectorAll('input') ?? [])].find((input) => !input.value)?.focus(),
    [busy],
  );
  return (
    <form
      ref={form}
      class="stack"
      onSubmit={(event) => {
        event.preventDefault();
        if (busy) return;
        setState({ busy: true });
        send(event.currentTarget).then(
          () => setState({}),
          (why) => setState({ error: messageOf(why) }),
        );
      }}
    >
      {children}
      <Notice tone="bad" text={error} />
      <button type="submit" class="primary" aria-disabled={busy}>
        {label}
      </button>
    </form>
  );
}

const UNREVOKED =
  'The logout has failed: this browser has forgotten the session, but the cluster has not revoked it. The page keeps trying while it is open. Otherwise the session stays valid for up to 12 hours, or until you change your password.';

export function Login() {
  const [needsCode, setNeedsCode] = useState(false);
  const send = (form: HTMLFormElement) =>
    logIn(credentialsOf(form)).catch((error) => {
      if (needsCode || !hasStatus(error, 428)) throw error;
      setNeedsCode(true);
    });
  return (
    <Gate title="Log in">
      <Notice tone="bad" text={unrevoked.value > 0 && UNREVOKED} />
      <Notice tone="plain" text={farewell.value} />
      <GateForm label="Log in" send={send}>
        <label class="field">
          User
          <input name="user" autocomplete="username" autocapitalize="off" required />
        </label>
        <Credentials label="Password" needsCode={needsCode} />
      </GateForm>
      <details>
        <summary>No login, or a lost password?</summary>
        <p class="muted">
          <Prose text="Ask an admin for an invitation. On a node, `unibody user create NAME --role admin` and `unibody user reset NAME` print one." />
        </p>
      </details>
    </Gate>
  );
}

export function Invitation({ code }: { code: string }) {
  const [values, setValues] = useState<Values>({});
  const name = code.slice(0, code.lastIndexOf('.'));
  async function send() {
    const problem = passwordsDiffer(values);
    if (problem) throw new Error(problem);
    const replaced = token.value;
    await logIn({ invitation: code, password: values.password });
    if (replaced) await endSession(replaced);
    replaceUrl('#/');
  }
  return (
    <Gate title="Welcome">
      <GateForm label="Set password" send={send}>
        <label class="field">
          User
          <input autocomplete="username" value={name} readOnly />
        </label>
        <Fields
          fields={NEW_PASSWORD}
          values={values}
          onChange={(key, value) => setValues((old) => ({ ...old, [key]: value }))}
        />
      </GateForm>
    </Gate>
  );
}
