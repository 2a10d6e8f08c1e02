# frozen_string_literal: true

# Pushes large batches of jobs at REDIS_URL, and clears them through Sidekiq's API.

require_relative 'sidekiq_jobs'
require 'sidekiq/api'

arguments = Array.new(1000) { |number| [number.to_s.ljust(4000, 'x')] }
Sidekiq::Client.push_bulk('class' => Record, 'args' => arguments)
Sidekiq::Client.push_bulk('class' => Record, 'args' => arguments, 'at' => Time.now.to_f + 3600)

[Sidekiq::Queue.new, Sidekiq::ScheduledSet.new].each do |jobs|
  raise "#{jobs.name} has the wrong jobs" unless jobs.map(&:args).sort == arguments.sort

  jobs.clear
  raise "#{jobs.name} is not empty" unless jobs.none?
end
