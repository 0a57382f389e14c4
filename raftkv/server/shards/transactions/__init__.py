"""Transactions across slots and shards, by two-phase commit. :mod:`raftkv.machine.shards.transactions` has their state.

request       what a client asks for
groups        runs the waiting transactions as one; ``single_keys`` lets it pack MGET and the like
group_queues  decides when they start
delegation    lets a leader run the groups of all nodes as one
optimistic_reads  reads them without locks
coordinator   takes a transaction through the protocol, on the client's node; ``attempts`` has its state
plan          divides it into one part per shard; ``replies`` joins their replies, and ``values`` reads for it
streaming     carries large values in pieces
messages      the calls to the participants
participant   logs the orders, on each shard's leader
lock_queue    lets them wait for locks in the order of their arrival
completion    commits the other parts of a decided transaction, and confirms it
recovery      ends the transactions whose coordinator has fallen silent
loss_check    notices that another shard has lost its parts
probes        find out, without locks, that the keys of a blocking command are empty
waiters       lets blocking commands wait for keys on any shards; ``readiness`` tells it of them, on each leader
"""
