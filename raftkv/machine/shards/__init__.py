"""The replicated state of sharding: which hash slots this Raft group owns, and the moves that change that.

state       the component, which applies orders
orders      the control commands, one for each step of a move
guard       refuses commands for slots that this shard does not serve
transfer    packs, installs and drops the keys of a range of slots
slot_map    the owner and epoch of each slot
directory   the list of shards and the rebalancing plan

Transactions across slots are a second component:

transactions        applies the steps of two-phase commit, which ``transaction_orders`` declares
locks               the locks of prepared transactions
outcomes            how transactions have ended
"""
