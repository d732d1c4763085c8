"""The line of sends that wait for buffer space, or for the lookup of their topic.

A send that cannot be buffered at once takes a *place* in the line, and is *admitted* when its records go into
the buffer. Two rules decide whether another send may pass it:

- **A send never passes an earlier one of the same key.** Each place is in the *lanes* that its
  :class:`Claim` names, and waits for the earlier places in them.
- **Other sends pass only until the records that were ahead of the first waiting send have made room for it.**
  From then on, only later records are in its way, and the line *holds* all sends until it fits. A large
  record therefore cannot starve behind small ones. If a partition is down and its records occupy the room,
  holding would not help, so the sends to healthy partitions continue.

The first task that wakes up admits all sends that woke up with it. If each task admitted only its own, two
tasks with the same key would keep queueing behind each other, long after the buffer has drained.
"""

import asyncio
import enum
import itertools
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import partial
from numbers import Integral
from operator import attrgetter
from typing import Final, NamedTuple, Protocol, TypeAlias

from raftlog.client.cluster.waiting import Call, Deadline, wait_until

LISTED_KEYS_MAX: Final = 1000
"""A batch with more different keys claims all keys of its topic, because a lane for each would be slow."""
HOLD_S: Final = 0.1
"""How long the line holds all sends at first, if the buffer frees no space in that time."""


class Scope(enum.Enum):
    """The two lanes of a topic that stand for many keys."""

    SOME_KEY = enum.auto()
    """Has every place of the topic whose order matters."""
    ALL_KEYS = enum.auto()
    """Has the places that may have any key of the topic."""


Lane: TypeAlias = tuple[str, bytes | int | Scope]
"""A topic, and either a key, the partition of records without a key, or a Scope."""


class Claim(NamedTuple):
    """Says in which order a send has to be buffered, relative to others."""

    lanes: Sequence[Lane]
    """The lanes in which the send waits."""
    yields_to: Sequence[Lane]
    """The lanes whose earlier places the send must not pass."""
    has_all_keys: bool = False


_NO_CLAIM: Final = Claim(lanes=(), yields_to=())


def claim_keys(topic: str, keys: Sequence[bytes | None], partition: int | None) -> Claim:
    """Return the claim of a send with these keys.

    Records that have neither a key nor a partition may go to any partition, so they have no order to keep.
    """
    distinct_keys = dict.fromkeys(keys)
    if len(distinct_keys) > LISTED_KEYS_MAX:
        return claim_all_keys(topic)

    if partition is not None and not isinstance(partition, (int, Integral)):
        partition = None  # type: ignore[unreachable]  # An invalid one is rejected once the topic is known.

    lanes: list[Lane] = []
    for key in distinct_keys:
        if key is not None:
            lanes.append((topic, key))
        elif partition is not None:
            lanes.append((topic, partition))

    if not lanes:
        return _NO_CLAIM
    return Claim(lanes=[*lanes, (topic, Scope.SOME_KEY)], yields_to=[*lanes, (topic, Scope.ALL_KEYS)])


def claim_all_keys(topic: str) -> Claim:
    """Return the claim of a send whose keys are not known, or are too many to list."""
    lanes: list[Lane] = [(topic, Scope.ALL_KEYS), (topic, Scope.SOME_KEY)]
    return Claim(lanes, yields_to=[(topic, Scope.SOME_KEY)], has_all_keys=True)


class Progress(enum.Enum):
    """The result of an attempt to buffer a send."""

    NONE = enum.auto()
    SOME_BATCHES = enum.auto()
    FINISHED = enum.auto()
    NEEDS_TOPIC = enum.auto()


class Send(Protocol):
    """One record, or the batches of a ``send_batch``, on the way into the buffer."""

    @property
    def size(self) -> int:
        """The room that the record or the next batch needs, in bytes."""

    @property
    def has_timeout_per_batch(self) -> bool:
        """Whether ``max_block_ms`` limits the wait for each batch, and not the whole call."""

    def check_wanted(self) -> None:
        """Raise an error if the transaction has ended, or the producer was closed."""

    def buffer(self) -> Progress:
        """Buffer as much as fits, without regard to the line."""


class Buffer(Protocol):
    """The part of ``Accumulator`` that the line uses."""

    buffer_bytes: int

    @property
    def used(self) -> int: ...

    def take_all(self) -> None: ...
    def set_has_line(self, has_line: bool) -> None: ...
    def send_lingering_batches(self) -> None: ...


class Place:
    """The position of one send in the line. The task that has joined the line must also leave it."""

    def __init__(self, claim: Claim, number: int, deadline: Deadline) -> None:
        # The claim names the *lanes* in which the send waits. A lane keeps the sends of one key in order.
        self.claim = claim
        self.number = number
        """Orders the places within each lane."""
        self.turn = number
        """Orders the places that wait for room. A long ``send_batch`` gets a new turn after each advance."""
        self.deadline = deadline
        self.send: Send | None = None
        self.outcome: Progress | Exception | None = None
        """The result of the attempt that has ended the wait, or None while the send is waiting."""
        self.woken_with: list[Place] = []
        """The places that woke up together with this one, until the first of their tasks has run."""
        task = asyncio.current_task()
        assert task is not None, "only a task can wait in the line"
        self._task = task
        self._earlier_cancellations = task.cancelling()

    def begin_wait(self, send: Send) -> None:
        """Offer a send for admission. Until then, the place only keeps its position."""
        self.send = send
        self.outcome = None

    @property
    def has_expired(self) -> bool:
        """Whether the deadline has passed while the send was still waiting."""
        return self.outcome is None and self.deadline.over()

    @property
    def is_cancelled(self) -> bool:
        """Whether the task is about to get CancelledError. Its caller assumes that nothing was sent."""
        return self._task.cancelling() > self._earlier_cancellations


class WaitingLine:
    """Admits waiting sends to the buffer in a fair order. Only :meth:`may_pass` is thread-safe."""

    def __init__(self, loop: asyncio.AbstractEventLoop, buffer: Buffer) -> None:
        self._loop = loop
        self._buffer = buffer
        self._numbers = itertools.count()
        # Each waiting send has a *place*. So that a large send cannot starve behind small ones, the line may
        # *hold* all others until the first place fits into the buffer.
        self.places: dict[Place, None] = {}
        self._lanes: dict[Lane, OrderedDict[Place, None]] = {}
        self._sleeping: dict[Place, Call] = {}
        self._is_waking = False

        self._first_waiting_for_room: Place | None = None
        """The first of the places that wait only for room."""
        self._first_size = 0
        self.generation = 0
        """The accumulator stamps new batches with this number. Lower ones are ahead of the first place."""
        self._bytes_ahead = 0
        """The size of the batches that are ahead of the first place."""
        self._hold_s = HOLD_S
        self._hold_timer: asyncio.TimerHandle | None = None
        """This timer runs while the line holds all sends for the first place."""

    def may_pass(self, claim: Claim) -> bool:
        """Return whether a new send may be buffered before the waiting ones."""
        return self._hold_timer is None and not any(lane in self._lanes for lane in claim.yields_to)

    # -- a waiting task --------------------------------------------------------------------------------------

    def join(self, claim: Claim, deadline: Deadline) -> Place:
        """Give the current task a place at the end of the line."""
        place = Place(claim, next(self._numbers), deadline)
        self.places[place] = None
        for lane in claim.lanes:
            self._lanes.setdefault(lane, OrderedDict())[place] = None
        self._buffer.set_has_line(True)
        return place

    async def wait(self, place: Place, send: Send) -> Progress:
        """Wait until the send is buffered, and return FINISHED. The place has then left the line.

        Return NEEDS_TOPIC if the topic has to be looked up, and NONE if the place's deadline has passed. The
        place is kept in both cases.
        """
        place.begin_wait(send)
        self._try_to_admit(place)

        while place.outcome is None:
            send.check_wanted()
            await wait_until(partial(self._sleep, place), place.deadline.left())
            if place.has_expired:
                return Progress.NONE
            self._admit_together(place.woken_with)
            self._try_to_admit(place)

        if isinstance(place.outcome, Exception):
            raise place.outcome
        return place.outcome

    def leave(self, place: Place) -> None:
        """Remove a place from the line, unless it has left already."""
        if place not in self.places:
            return

        del self.places[place]
        # A lane is the queue of waiting sends that have the same key, and must keep their order.
        for lane in place.claim.lanes:
            del self._lanes[lane][place]
            if not self._lanes[lane]:
                del self._lanes[lane]
        self._buffer.set_has_line(bool(self.places))

        # The first place may have been holding back all other sends, until there was room for it.
        was_holding = place is self._first_waiting_for_room and self._hold_timer is not None
        if place is self._first_waiting_for_room:
            self._forget_first()

        if not self.places:
            return
        if self._loop.is_closed():
            return  # The garbage collector is closing an abandoned task.
        # Try all other sends again if this one has been buffered, or may have been blocking sends outside its
        # own lanes.
        if place.outcome is Progress.FINISHED or was_holding or place.claim.has_all_keys:
            self.wake()
        else:
            # Thousands of sends may time out one after the other in an outage. Each must not wake all others.
            lane_heads = [next(iter(self._lanes[lane])) for lane in place.claim.lanes if lane in self._lanes]
            self._wake(lane_heads)

    def _sleep(self, place: Place, wake_task: Call) -> Call:
        self._sleeping[place] = wake_task
        self._buffer.send_lingering_batches()
        return partial(self._sleeping.pop, place, None)

    # -- admission -------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Wake all waiting tasks soon, because some of their sends may be admitted now."""
        # The delay lets the tasks that are running now go to sleep first, so that all wake up together.
        if self._sleeping and not self._is_waking:
            self._is_waking = True
            self._loop.call_soon(self._wake_all)

    def _wake_all(self) -> None:
        self._is_waking = False
        self._wake(self._sleeping)

    def _wake(self, places: Iterable[Place]) -> None:
        woken: list[Place] = []
        for place in sorted(places, key=attrgetter("turn")):
            wake_task = self._sleeping.pop(place, None)
            if wake_task is not None:
                woken.append(place)
                place.woken_with = woken
                wake_task()

    def _admit_together(self, woken: list[Place]) -> None:
        """Admit those of these places that fit.

        Their tasks run one after the other, with no timer in between. A timeout around ``send`` therefore
        cannot cancel a task whose record another task has just buffered.
        """
        places = woken.copy()
        woken.clear()
        for place in places:
            if not place.is_cancelled:
                self._try_to_admit(place)

    def _try_to_admit(self, place: Place) -> None:
        """Try to put a waiting send into the buffer, unless it must let an earlier one go first.

        If it does not fit and is the earliest of those that wait only for room, it becomes the first place,
        for which the line may hold back the others.
        """
        send = place.send
        if send is None or place.outcome is not None or place not in self.places:
            return
        is_alone = len(self.places) == 1
        if not is_alone and (self._is_held(place) or self._is_behind_its_keys(place)):
            return

        try:
            progress = send.buffer()
        except Exception as error:  # noqa: BLE001  The place's own task raises the error.
            place.outcome = error
            self.leave(place)
            return

        if progress is Progress.FINISHED:
            place.outcome = progress
            self.leave(place)
        elif progress is Progress.NEEDS_TOPIC:
            place.outcome = progress
            self._give_up_first_place(place)
        else:
            if progress is Progress.SOME_BATCHES:
                self._begin_next_turn(place)
            if self._first_waiting_for_room is None or place.turn < self._first_waiting_for_room.turn:
                self._make_first(place, send.size)

    def _is_held(self, place: Place) -> bool:
        return (
            self._hold_timer is not None
            and self._first_waiting_for_room is not None
            and self._first_waiting_for_room.turn < place.turn
        )

    def _is_behind_its_keys(self, place: Place) -> bool:
        for lane in place.claim.yields_to:
            places = self._lanes.get(lane)
            if not places:
                continue
            earliest = next(iter(places))
            if earliest.number < place.number:
                return True
        return False

    def _begin_next_turn(self, place: Place) -> None:
        """Let the other sends have room before a long ``send_batch`` continues."""
        place.turn = next(self._numbers)
        self._give_up_first_place(place)

        # The batches that wait behind this one must not time out while their keys are making progress.
        for other in self.places:
            is_batch = other.send is not None and other.send.has_timeout_per_batch
            if is_batch and (other is place or self._is_behind_its_keys(other)):
                other.deadline.restart()

    # -- holding ---------------------------------------------------------------------------------------------

    def note_released(self, size: int, generation: int) -> None:
        """Handle the space that a batch of this size and generation has freed, while sends are waiting."""
        if generation < self.generation:
            self._bytes_ahead -= size
        # Once the batches that were ahead have made room for the first place, hold all later sends.
        if (
            self._first_waiting_for_room is not None
            and self._bytes_ahead + self._first_size <= self._buffer.buffer_bytes
        ):
            self._stop_holding()
            self._hold_timer = self._loop.call_later(self._hold_s, self._hold_has_stalled)
        self.wake()

    def _hold_has_stalled(self) -> None:
        """Let other sends pass again, because the records that have passed the first place are stuck."""
        self._stop_holding()
        self._count_all_as_ahead()
        self._hold_s *= 2  # If these records are only slow, the next hold has to be more patient.
        self.wake()

    def _make_first(self, place: Place, size: int) -> None:
        if self._hold_timer is not None:
            self.wake()  # The sends that were held may pass the new first place.
        self._forget_first()
        self._first_waiting_for_room = place
        self._first_size = size
        self._count_all_as_ahead()

    def _give_up_first_place(self, place: Place) -> None:
        if place is self._first_waiting_for_room:
            self._forget_first()
            self.wake()

    def _forget_first(self) -> None:
        self._stop_holding()
        self._first_waiting_for_room = None
        self._hold_s = HOLD_S

    def _count_all_as_ahead(self) -> None:
        self._buffer.take_all()  # Records get their generation only when they move into a batch.
        self._bytes_ahead = self._buffer.used
        self.generation += 1

    def _stop_holding(self) -> None:
        if self._hold_timer is not None:
            self._hold_timer.cancel()
            self._hold_timer = None
