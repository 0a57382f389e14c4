# Sidekiq with its default queue: the jobs, and the producer that ../driving.py describes. Both connect to REDIS_URL.
require "fileutils"
require "sidekiq"
require "sidekiq/api"

WITHIN_S = 100
Redis.silence_deprecations = true # Debian's Sidekiq is older than its redis-rb
Sidekiq.options[:poll_interval_average] = 1

# Like square() in common.py. Sidekiq keeps no results, so the job stores its own.
class Square
  include Sidekiq::Worker

  def perform(number)
    FileUtils.touch("begun.#{number}")
    sleep 0.02 while File.exist?("hold")
    FileUtils.touch("done.#{number}")
    Sidekiq.redis { |redis| redis.set("square:#{number}", number**2) }
  end
end

class Divide
  include Sidekiq::Worker
  sidekiq_options retry: 1
  sidekiq_retry_in { 1 }

  def perform(dividend, divisor)
    Sidekiq.redis { |redis| redis.set("quotient:#{dividend}", dividend / divisor) }
  end
end

def wait_until(what)
  deadline = Time.now + WITHIN_S
  sleep 0.1 until yield || (Time.now > deadline && raise("timed out: #{what}"))
end

def tour(number)
  Divide.perform_in(1, 6 * number, 2)
  failing = Divide.perform_async(number, 0)
  wait_until("a scheduled job runs") { Sidekiq.redis { |redis| redis.get("quotient:#{6 * number}") } == (3 * number).to_s }
  wait_until("a job dies after its retry") { Sidekiq::DeadSet.new.find_job(failing) }
  wait_until("the workers report") { Sidekiq::Stats.new.then { |stats| stats.processes_size > 1 && stats.failed > 0 } }
end

unless Sidekiq.server?
  Sidekiq.logger = Sidekiq::Logger.new($stderr)
  $stdout.sync = true
  $stdin.each_line do |line|
    verb, number = line.split
    case verb
    when "put" then Square.perform_async(number.to_i)
    when "tour" then tour(number.to_i)
    end
    puts verb == "get" ? Sidekiq.redis { |redis| redis.get("square:#{number}") }.to_i : "ok"
  rescue StandardError => e
    puts "error #{e.class}: #{e.message}".lines.first
  end
end
