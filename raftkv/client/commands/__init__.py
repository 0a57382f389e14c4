"""The command methods shared by all clients and pipelines. Each builds a command's arguments and converts its reply."""

from raftkv.client.commands.analytics import AnalyticsCommands
from raftkv.client.commands.bitmaps import BitmapCommands
from raftkv.client.commands.blocking import BlockingCommands
from raftkv.client.commands.branches import BranchCommands
from raftkv.client.commands.caller import Caller, T
from raftkv.client.commands.documents import DocumentCommands
from raftkv.client.commands.eventual import EventualCommands
from raftkv.client.commands.geo import GeoCommands
from raftkv.client.commands.hashes import HashCommands
from raftkv.client.commands.history import HistoryCommands
from raftkv.client.commands.hooks import HookCommands
from raftkv.client.commands.hyperloglogs import HyperLogLogCommands
from raftkv.client.commands.keys import KeyCommands
from raftkv.client.commands.lists import ListCommands
from raftkv.client.commands.node import NodeCommands
from raftkv.client.commands.plugins import PluginCommands
from raftkv.client.commands.probabilistic import HasProbabilistic
from raftkv.client.commands.pubsub import PubSubCommands
from raftkv.client.commands.redis_py import accept_redis_py_calls
from raftkv.client.commands.schemas import SchemaCommands
from raftkv.client.commands.scripts import ScriptCommands
from raftkv.client.commands.search import SearchCommands
from raftkv.client.commands.server import ServerCommands
from raftkv.client.commands.sets import SetCommands
from raftkv.client.commands.streams import StreamCommands
from raftkv.client.commands.strings import StringCommands
from raftkv.client.commands.timeseries import HasTimeSeries
from raftkv.client.commands.users import UserCommands
from raftkv.client.commands.vectors import VectorCommands
from raftkv.client.commands.zranges import SortedSetRangeCommands
from raftkv.client.commands.zsets import SortedSetCommands


class Commands(
    StringCommands[T],
    BitmapCommands[T],
    HyperLogLogCommands[T],
    GeoCommands[T],
    DocumentCommands[T],
    SearchCommands[T],
    VectorCommands[T],
    KeyCommands[T],
    ListCommands[T],
    SetCommands[T],
    HashCommands[T],
    StreamCommands[T],
    SortedSetCommands[T],
    SortedSetRangeCommands[T],
    BlockingCommands[T],
    ScriptCommands[T],
    PubSubCommands[T],
    HistoryCommands[T],
    BranchCommands[T],
    HookCommands[T],
    SchemaCommands[T],
    PluginCommands[T],
    EventualCommands[T],
    AnalyticsCommands[T],
    ServerCommands[T],
    NodeCommands[T],
    UserCommands[T],
    HasTimeSeries,
    HasProbabilistic,
):
    """All command methods combined."""


accept_redis_py_calls(Commands)


__all__ = ["Caller", "Commands", "T"]
