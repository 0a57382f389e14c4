function String.dump(...)
  if type((...)) ~= "function" then bad_type(1, "dump", "function", ...) end
  core.host.refused("unable to dump given function")
  core.fail("unable to dump given function")
end
