-- From cluster version 11 on, the files of this folder follow those of version6/. They charge the memory budget of the
-- request (commands/request_memory.py), keep the heap's size independent of addresses, and tell the host of refusals.
--
-- Only a private state asks the budget, and only beyond the point at which the shared state gives up. The recorded
-- commands have all been replayed by then, so the budget is the same whenever the script was restarted.

local collect_garbage = collect

-- The heap can double before the next collection, and so can a table that is resized.
function collect(more, garbage)
  collect_garbage(more, garbage)
  if not host.hold_heap(2 * (live + more) + (garbage > 0 and more or 0)) then halt("memory") end
end

-- Call before the host copies `bytes`. That can far exceed the heap, in which equal strings are stored once.
function core.export(bytes)
  if bytes > SHARED_KIB * 1024 then
    if not private then halt("restart") end
    if not host.fits(bytes) then halt("memory") end
  end
end

return core
