"""The lifecycle of the parts of a node.

The node calls each :class:`Component` in this order: ``attach`` to subscribe to events, ``apply_settings``, ``start``,
``step`` periodically until shutdown, ``drain`` to prepare for shutdown, and ``stop``. A component overrides only the
methods that it needs. All of them run on the event loop.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.config import Settings
from raftkv.server.runtime.events import GroupEvents
from raftkv.server.telemetry import containment


class Component:
    """Base class for the parts of a node that share its lifecycle: startup, periodic work and shutdown.

    If startup fails, :meth:`drain` and :meth:`stop` are called even on a component whose :meth:`start` never ran.
    """

    def attach(self, events: GroupEvents) -> None:
        """Subscribe to the events and peer messages of a Raft group, before the group starts."""

    def apply_settings(self, settings: Settings) -> None:
        """Adopt the settings. Called before :meth:`start` and after every CONFIG SET, whatever it changed."""

    async def start(self) -> None:
        """Start background work. An exception aborts the startup of the node."""

    def step(self) -> None:
        """Do periodic work, about ten times a second. An exception is reported and affects no other component."""

    async def drain(self) -> None:
        """Prepare for shutdown. :meth:`step` is no longer called, but clients and peers are still connected."""

    async def stop(self) -> None:
        """Finish outstanding work and release resources. Called after :meth:`drain` has run on every component."""


class ComponentSet(Component):
    """Runs several components as one. Every phase, including shutdown, visits them in the given order."""

    def __init__(self, *components: Component | None) -> None:
        """Group the given components. Arguments that are None are skipped; they stand for components that the settings
        disable.
        """
        self._components = [component for component in components if component is not None]
        self._stepped = [component for component in self._components if type(component).step is not Component.step]

    def attach(self, events: GroupEvents) -> None:
        for component in self._components:
            component.attach(events)

    def apply_settings(self, settings: Settings) -> None:
        for component in self._components:
            component.apply_settings(settings)

    async def start(self) -> None:
        for component in self._components:
            await component.start()

    def step(self) -> None:
        for component in self._stepped:
            try:
                component.step()
            except Exception as error:  # noqa: BLE001 -- the other components still get their step
                containment.handle("housekeeping", error)

    async def drain(self) -> None:
        for component in self._components:
            await component.drain()

    async def stop(self) -> None:
        for component in self._components:
            await component.stop()


class Periodic(Component):
    """A component that only calls a function at every step."""

    def __init__(self, work: Callable[[], object]) -> None:
        self._work = work

    def step(self) -> None:
        self._work()
