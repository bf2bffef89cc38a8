"""Generates the releases of the checkout example that ``checkout --deployments`` deploys.

Each release adds a field with a default to one type, removes one from another, and may patch a stage. A patch replaces
the step of its stage, so a run that takes both branches shows up at the provider as a stage that was asked for twice.
"""

import random
from typing import NamedTuple

STAGES = ("screen", "pack", "label")
TYPES = ("Basket", "Job", "Receipt", "Note")
"""The input, the argument and the result of a step, and a signal."""
SENT = ("Basket", "Note")
"""These travel in messages, which wait while no worker has a field to which they give a value."""
FIRST_FIELDS = 4
"""The fields that the first release gives each type. They hold other values than their defaults."""
PATCH_CHANCE = 0.7
ROLLBACK_MAX = 2
"""By how many releases a rollback goes back at most."""

CHANGES = {
    'q.App("shop")': 'q.App("shop", version="{number}")',
    "            await self.send(Checkout.at(self.key).start, cart.items)": """\
            await self.send(Checkout.at(self.key).start, Basket(items=cart.items, **{values[Basket]}))
            await self.send(Checkout.at(self.key).signal, Checkout.noted, Note(**{values[Note]}))""",
}
WORKFLOW = """
@app.workflow(retention=timedelta(days=7))
class Checkout(q.Workflow[Basket, str]):
    provider: httpx.AsyncClient
    approved = q.Signal(bool)
    noted = q.Signal(Note)
    paid = q.Signal(Payment)

    async def run(self, basket: Basket) -> str:
        self.on_failure(Order.at(self.id).cancel)
        cents = 0
        for sku, count in basket.items.items():
            self.on_failure(Stock.at(sku).release, self.id)
            cents += await Stock.at(sku).reserve(self.id, count)
        job = Job(basket=basket, **{values[Job]})
        job.receipt = await self.screen(job)
        job.note = await self.noted.wait()
        if cents >= APPROVAL_CENTS and not await self.approved.wait(timeout=timedelta(days=3)):
            raise Refused("the order was not approved")
        self.on_failure(self.void, job)
        await self.charge(cents)
        payment = await self.paid.wait(timeout=timedelta(minutes=15))
        if not payment.is_paid:
            raise Refused("the payment was declined")
        await asyncio.gather(self.pack(job), self.label(job))
        await Order.at(self.id).ship()
        return payment.id

    async def work(self, stage: str, branch: int = 0) -> Receipt:
        query = {{"branch": branch, "worker": os.getpid()}}
        (await self.provider.post(f"/work/{{self.id}}/{{stage}}", params=query)).raise_for_status()
        return Receipt(**{values[Receipt]})

    @q.step(timeout=120)
    async def charge(self, cents: int) -> None:
        await self.work("charge")
        charge, headers = {{"order": self.id, "cents": cents}}, {{"Idempotency-Key": q.step_id()}}
        (await self.provider.post("/charges", json=charge, headers=headers)).raise_for_status()

    @q.step(timeout=120)
    async def void(self, job: Job) -> None:
        await self.work("void")
        (await self.provider.post("/voids", json={{"order": self.id}})).raise_for_status()
"""
BRANCH = """\
        if self.patched("{stage} {number}"):
            return await self.{stage}_{number}(job)
"""
STEP = """
    @q.step(timeout=120)
    async def {stage}_{number}(self, job: Job) -> Receipt:
        return await self.work("{stage}", {number})
"""
MEMBERS = {
    "Basket": ["items: dict[str, int]"],
    "Job": ["basket: Basket", "receipt: Receipt | None = None", "note: Note | None = None"],
}


class Release(NamedTuple):
    """``fields`` has the optional fields of each type, and ``patches`` the releases that have patched each stage."""

    number: int
    fields: dict[str, tuple[str, ...]]
    patches: dict[str, tuple[int, ...]]
    retired: dict[tuple[str, str], int]
    """From which release on a field of a message has no value. It is removed when no earlier one can run any more."""

    @classmethod
    def first(cls):
        fields = tuple(f"first_{number}" for number in range(FIRST_FIELDS))
        return cls(0, dict.fromkeys(TYPES, fields), dict.fromkeys(STAGES, ()), {})

    def successor(self, rng: random.Random):
        """Return the next release. It never brings a removed field back: only a rollback does."""
        number, fields, patches = self.number + 1, dict(self.fields), dict(self.patches)
        growing, shrinking = rng.sample(TYPES, 2)
        place = rng.randint(0, len(fields[growing]))
        fields[growing] = (*fields[growing][:place], f"added_{number}", *fields[growing][place:])
        retired = dict(self.retired)
        removed = {field for field, since in retired.items() if number > since + ROLLBACK_MAX}
        if fields[shrinking]:
            field = shrinking, rng.choice(fields[shrinking])
            if shrinking in SENT:
                retired.setdefault(field, number)
            else:
                removed.add(field)
        fields = {type: tuple(name for name in names if (type, name) not in removed) for type, names in fields.items()}
        if rng.random() < PATCH_CHANCE:
            patches[rng.choice(STAGES)] += (number,)
        return Release(number, fields, patches, retired)

    def source(self, example: str) -> str:
        """Return the example with the types and the workflow of this release."""
        values = {
            type: {name: "set" for name in names if self._has_value(type, name)} for type, names in self.fields.items()
        }
        head = example[: example.index("@app.workflow(")]
        for before, after in CHANGES.items():
            assert head.count(before) == 1, before
            head = head.replace(before, after.format(number=self.number, values=values))
        parts = ["import asyncio\nimport os\n", head]
        for type in ("Basket", "Receipt", "Note", "Job"):
            members = [*MEMBERS.get(type, ()), *(f'{name}: str = ""' for name in self.fields[type])]
            parts.append(f"class {type}(BaseModel):\n    " + "\n    ".join(members or ["pass"]) + "\n\n")
        parts.append(WORKFLOW.format(values=values))
        for stage, numbers in self.patches.items():
            parts.append(f"\n    async def {stage}(self, job: Job) -> Receipt:\n")
            parts += [BRANCH.format(stage=stage, number=number) for number in reversed(numbers)]
            parts.append(f"        return await self.{stage}_0(job)\n")
            parts += [STEP.format(stage=stage, number=number) for number in (0, *numbers)]
        return "".join(parts)

    def _has_value(self, type, name):
        """Return whether this release sets a field, or leaves it at its default.

        A new field gets a value only when no release without it can run any more. Such a release would pass the field's
        default to a step, which is a real difference for newer code. A new value in the Job would be one too, because
        ``run`` itself makes it.
        """
        if (type, name) in self.retired:
            return False
        origin, _, number = name.partition("_")
        return origin == "first" or (type != "Job" and self.number > int(number) + ROLLBACK_MAX)
