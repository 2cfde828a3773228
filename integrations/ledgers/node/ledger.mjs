// A ledger that follows the connector rules in docs/how-to/own-ledger.md. The comments refer to the rules by number.
//
// The ledger needs no lock, because all of its code is synchronous. No other call can run between checking the funds
// and debiting them (rule 4), or between looking up a transfer ID and recording its result (rule 2). Changes are made
// in memory first and written to disk afterwards, so do not send a result until `durable()` has resolved.
import { Journal } from "./journal.mjs";

const OWN = ["@suspense", "@clearing", "@settlement", "@unapplied"];
const MAY_BE_NEGATIVE = ["@clearing", "@settlement", "@unapplied"];
const MAX = 2n ** 63n - 1n;
const FIELDS = {
  id: /^[0-9a-f]{32}$/,
  debit: /^/, // any text is valid: an unknown name is refused with account_not_found, and is not an error
  credit: /^/,
  amount_minor: /^[1-9][0-9]{0,18}$/,
  currency: /^[A-Z]{3}$/,
  reference: /^[ -~]{1,255}$/,
};

/** An error that the caller caused, with the HTTP status to respond with. */
export class Rejected extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export function check(condition, message, status = 400) {
  if (!condition) throw new Rejected(status, message);
}

export const matches = (pattern, value) => typeof value === "string" && pattern.test(value);

function parseTransfer(sent) {
  const transfer = {};
  for (const [field, pattern] of Object.entries(FIELDS)) {
    check(matches(pattern, sent?.[field]), `a transfer has no valid ${field}`);
    transfer[field] = sent[field];
  }
  check(transfer.debit !== transfer.credit, "debit and credit are the same account");
  return transfer;
}

export class Ledger {
  // These are Maps because a plain object would appear to contain users named `constructor` and `__proto__`.
  #byNumber = new Map(); // every account, by the bank's own number
  #byName = new Map(); // the linked and the internal accounts, which are all that the connector exposes (rule 5)
  #answers = new Map(); // transfer ID -> { transfer, refusal }; entries are never deleted (rule 2)
  #applied = []; // position n is at index n - 1, in journal order, so a replay restores the same positions (rule 7)
  #journal;

  /** Loads the ledger from the journal `file`. `currency` is the default currency of new accounts. */
  constructor(file, currency) {
    this.currency = currency;
    this.#journal = new Journal(file, (record) => this.#apply(record));
    for (const name of OWN.filter((name) => !this.#byName.has(name))) {
      this.#record({ kind: "open", number: name, currency });
      this.#record({ kind: "link", number: name, name });
    }
  }

  durable() {
    return this.#journal.durable();
  }

  // The connector's three calls.

  transfer(list) {
    return list.map(parseTransfer).map((transfer) => {
      // Look up the ID first. A repeated transfer must return its original result, even if the funds are now gone.
      if (!this.#answers.has(transfer.id)) this.#record({ kind: "answer", transfer, refusal: this.#refusal(transfer) });
      const first = this.#answers.get(transfer.id);
      const same = Object.keys(FIELDS).every((field) => first.transfer[field] === transfer[field]);
      check(same, `${transfer.id} was first sent with different content`, 409);
      return { id: transfer.id, refusal: first.refusal };
    });
  }

  accounts(names) {
    return names.flatMap((name) => {
      const account = this.#byName.get(name);
      if (!account) return [];
      const { currency, status, balance } = account;
      return { name, currency, status, balance_minor: String(balance), available_minor: String(balance) };
    });
  }

  transfers(after, limit) {
    return this.#applied.slice(after, after + limit).map((transfer, i) => ({ position: String(after + i + 1), transfer }));
  }

  #refusal(transfer) {
    const debit = this.#byName.get(transfer.debit);
    const credit = this.#byName.get(transfer.credit);
    const amount = BigInt(transfer.amount_minor);
    if (!debit || !credit) return "account_not_found";
    if (debit.currency !== transfer.currency || credit.currency !== transfer.currency) return "currency_mismatch";
    if (debit.status === "closed" || credit.status === "closed") return "account_closed";
    if (debit.status === "frozen") return "account_frozen";
    if (debit.balance < amount && !MAY_BE_NEGATIVE.includes(transfer.debit)) return "insufficient_funds";
    if (debit.balance - amount < -MAX || credit.balance + amount > MAX) return "declined";
    return null;
  }

  // The bank's own operations, which bypass the connector. They identify an account by its number or its linked user.

  open(number, currency = this.currency) {
    check(matches(FIELDS.currency, currency), "the currency must be three capital letters");
    check(matches(/^[0-9]{1,20}$/, number), "the account number must be 1 to 20 digits");
    check(!this.#byNumber.has(number) && !this.#byName.has(number), `${number} is already in use`);
    this.#record({ kind: "open", number, currency });
  }

  link(number, name) {
    check(matches(/^[a-z0-9._-]{1,64}$/, name), "the user name must be 1 to 64 characters from a-z, 0-9, ., _ and -");
    check(!this.#byName.has(name) && !this.#byNumber.has(name), `${name} is already in use`);
    const account = this.#customer(number);
    check(!account.name, `${number} is already linked to a user`);
    this.#record({ kind: "link", number: account.number, name });
  }

  unlink(who) {
    this.#record({ kind: "unlink", number: this.#customer(who).number });
  }

  freeze(who) {
    this.#setStatus(who, "frozen");
  }

  unfreeze(who) {
    this.#setStatus(who, "active");
  }

  close(who) {
    this.#setStatus(who, "closed");
  }

  #setStatus(who, status) {
    const account = this.#customer(who);
    check(account.status !== "closed", `${who} is closed`);
    check(status !== "closed" || account.balance === 0n, `${who} is not empty`);
    this.#record({ kind: "status", number: account.number, status });
  }

  deposit(who, amount) {
    this.#cash(who, amount, 1n);
  }

  withdraw(who, amount) {
    this.#cash(who, amount, -1n);
  }

  #cash(who, amount, sign) {
    const account = this.#customer(who);
    check(matches(FIELDS.amount_minor, amount), "the amount must be a positive integer in minor units");
    check(account.status === "active", `${who} is ${account.status}`);
    const change = sign * BigInt(amount);
    check(account.balance + change >= 0n, "insufficient funds", 409);
    check(account.balance + change <= MAX, "the balance would be too large", 409);
    this.#record({ kind: "cash", number: account.number, change: String(change) });
  }

  #customer(who) {
    const account = this.#byName.get(who) ?? this.#byNumber.get(who);
    check(account && !OWN.includes(who), `no customer has the account ${who}`, 404);
    return account;
  }

  #record(record) {
    this.#apply(record);
    this.#journal.append(record);
  }

  // This is the only method that changes the ledger, both in normal operation and during a replay. It makes no
  // decisions, so changing the rules later cannot change earlier results. A single record contains a transfer's result,
  // its debit and its credit, so a crash cannot separate them (rules 1 and 2).
  #apply(record) {
    const account = this.#byNumber.get(record.number);
    switch (record.kind) {
      case "open":
        this.#byNumber.set(record.number, { number: record.number, currency: record.currency, status: "active", balance: 0n });
        break;
      case "link":
        account.name = record.name;
        this.#byName.set(record.name, account);
        break;
      case "unlink":
        this.#byName.delete(account.name);
        delete account.name;
        break;
      case "status":
        account.status = record.status;
        break;
      case "cash":
        account.balance += BigInt(record.change);
        break;
      case "answer": {
        const { transfer, refusal } = record;
        this.#answers.set(transfer.id, record);
        if (refusal !== null) break;
        this.#byName.get(transfer.debit).balance -= BigInt(transfer.amount_minor);
        this.#byName.get(transfer.credit).balance += BigInt(transfer.amount_minor);
        this.#applied.push(transfer);
        break;
      }
      default:
        throw new Error(`the journal has a record of the unknown kind ${record.kind}`);
    }
  }
}
